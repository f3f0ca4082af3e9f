"""The benchmark of the near cache, which needs several worker processes.

docs/speed.md has the results.
"""
