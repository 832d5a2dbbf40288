"""Applications that use the client packages, and an unreliable proxy to put between them and the nodes."""
