"""The cost of the queue and the cache as a cluster grows. See docs/sizing.md."""
