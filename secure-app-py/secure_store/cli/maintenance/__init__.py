"""The maintenance modules."""
