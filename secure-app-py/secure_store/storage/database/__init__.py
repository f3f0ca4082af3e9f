"""The database modules."""
