"""Applications that use the client packages, and a bad link to put between them and the nodes."""
