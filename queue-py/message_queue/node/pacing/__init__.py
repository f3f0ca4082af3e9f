"""The pacing modules."""
