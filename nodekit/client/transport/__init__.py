"""The transport modules."""
