"""The reference modules."""
