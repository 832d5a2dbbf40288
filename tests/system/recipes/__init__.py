"""The parts of the check `recipes`."""
