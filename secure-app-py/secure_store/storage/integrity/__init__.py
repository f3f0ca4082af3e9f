"""The integrity modules."""
