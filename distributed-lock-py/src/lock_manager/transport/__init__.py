"""Network connections between nodes."""
