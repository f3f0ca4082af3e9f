"""The runtime modules."""
