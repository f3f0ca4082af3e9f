"""The cluster modules."""
