"""The routing modules."""
