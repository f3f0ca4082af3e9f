"""The writer modules."""
