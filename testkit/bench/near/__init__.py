"""The benchmark of the near cache, which needs several worker processes."""
