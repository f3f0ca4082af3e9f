"""The topics modules."""
