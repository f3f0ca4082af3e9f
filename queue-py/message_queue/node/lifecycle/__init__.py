"""The lifecycle modules."""
