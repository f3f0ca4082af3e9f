"""The benchmark of the near cache, which needs several worker processes.

docs/speed.md has the rates. With eight workers and 5% writes, the nodes use 45% of the CPU time,
the workers' calls 33%, and their background threads 22%.

`python -m testkit.bench.near` also measures the writes of one client while workers come and go.
These results are from one run on two 2 GHz Xeon cores:

| Event | Writes | Over 100 ms | Slowest write, ms |
| --- | --- | --- | --- |
| Ten workers start and exit | 10,358 | 0 | 36 |
| A worker is frozen | 2,943 | 1 | 734 |
| A worker is killed | 2,898 | 1 | 786 |
"""
