"""The benchmark of the near cache, which needs several worker processes.

docs/speed.md and docs/benchmark-reference.md have the results.
"""
