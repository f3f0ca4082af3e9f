"""The partition modules."""
