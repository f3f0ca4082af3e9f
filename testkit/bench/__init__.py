"""The benchmark harness, which compares the services with their peers. See docs/speed.md."""
