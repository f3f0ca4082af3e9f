"""The cost of the queue and the cache as a cluster grows. See docs/sizing.md.

`python -m testkit.bench.scaling counts` counts the traffic between real nodes, and their syncs, in
the virtual-time simulation. With `--update` and the path of this file, it rewrites the table below.

The callers share one shipped client. The columns for writes exclude heartbeats. Work takes no time
in the simulation, so real batches have other sizes. The cache's syncs are periodic checkpoints on
each node, so their share grows only when few writes reach many nodes.

<!-- results: counts -->

Each cell shows messages / frames / bytes / syncs.

| Service | Nodes | Write, one caller | Write, 64 callers per node | Idle second of one node |
| --- | --- | --- | --- | --- |
| queue | 3 | 3.78 / 2.60 / 732 / 2.38 | 1.35 / 0.11 / 684 / 0.08 | 20 / 41 / 4,721 / 0.00 |
| queue | 9 | 3.96 / 3.84 / 734 / 3.14 | 0.61 / 0.33 / 641 / 0.15 | 80 / 161 / 20,127 / 0.00 |
| queue | 15 | 4.00 / 3.96 / 734 / 3.13 | 0.41 / 0.33 / 622 / 0.15 | 140 / 281 / 38,019 / 0.00 |
| queue | 31 | 3.98 / 3.96 / 734 / 3.29 | 0.17 / 0.16 / 598 / 0.11 | 300 / 604 / 103,757 / 0.00 |
| cache | 3 | 2.00 / 2.00 / 425 / 0.06 | 1.45 / 1.45 / 416 / 0.00 | 16 / 37 / 3,759 / 0.00 |
| cache | 9 | 2.00 / 2.00 / 425 / 0.18 | 1.80 / 1.80 / 421 / 0.00 | 64 / 146 / 21,671 / 0.00 |
| cache | 15 | 2.00 / 2.00 / 425 / 0.18 | 1.86 / 1.86 / 423 / 0.01 | 112 / 255 / 50,210 / 0.00 |
| cache | 31 | 2.00 / 2.00 / 426 / 0.60 | 1.87 / 1.87 / 423 / 0.03 | 240 / 545 / 178,187 / 0.00 |

<!-- end of results -->
"""
