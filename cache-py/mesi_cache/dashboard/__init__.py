"""The cache's dashboard, which every node serves at `/`.

* The banner names each node that has evicted values for lack of disk space in the last 15 minutes.
* The **Copies** table has a row per key and a column per node. Each cell shows the MESI state of
  that node's copy, and the key's home is underlined. When a write invalidates a copy, an arrow
  points from the writer to that copy. A copy is struck through while its home is unavailable.
* Select a key to see its owner and sharers, or to read or write it. Reading or writing creates a
  copy on the node that serves the dashboard. A write fails if the displayed value has changed.
* **Backups** shows whether each member is in sync.
* **Near caches** appears while clients hold copies.

This package holds the static files. Those that all services share are in nodekit.
"""
