"""The audit modules."""
