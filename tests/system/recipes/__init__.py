"""Helpers for the `recipes` check."""
