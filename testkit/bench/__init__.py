"""The benchmark harness, which compares the services with their peers. See docs/speed.md.

docs/benchmark-reference.md shows how to repeat the measurements, and has their profiles.
"""
