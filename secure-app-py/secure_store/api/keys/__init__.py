"""The keys modules."""
