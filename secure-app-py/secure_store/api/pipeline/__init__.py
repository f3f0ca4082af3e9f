"""The pipeline modules."""
