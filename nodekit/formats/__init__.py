"""Text encodings and JSON."""
