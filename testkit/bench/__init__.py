"""Load generation and measurement helpers that the services' benchmarks share."""
