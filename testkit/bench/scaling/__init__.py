"""The cost of the queue and the cache as a cluster grows. See docs/sizing.md.

docs/benchmark-reference.md has the method and the results of `counts`.
"""
