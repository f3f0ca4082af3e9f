"""The detection of damaged or outdated data, and the recovery from it.

Read the modules in this order:

```
damage.py         which errors indicate damage
commit_marker.py  a record of the commits outside the database
inspection.py     the examination at each start
rollback.py       detecting an older database
stray_wal.py      detecting an older write-ahead log
scan.py           decrypting every row
row_index.py      checking each read against the current rows
compact_sets.py   the data structures of that index
repair.py         starting a repair from the other node
rescue.py         saving an open database whose files were deleted
accepted_loss.py  rebuilding a directory without an intact copy
salvage.py        copying the readable rows
wal_frames.py     reading past a damaged frame
```

## Limits of detection and recovery

These rare cases limit the store's guarantees, in addition to those that the manual lists.

Empty and reverted directories:

* A new node without `--replica`, `--primary` or `--witness` serves as an empty store. Two kinds of
  requests get 503 from it instead: those of a client that knows more than one node, and Terraform's
  if the node has `--peer_cert`.
* Without a witness, a node that starts with `--replica` and an empty data directory bootstraps a
  new cluster if the other node does not respond within a second. It stops serving as soon as the
  two meet, and the other node is unaffected. `--require_prepared_dir` prevents such a start.
* An older copy of the database is detected through the file `commits` or the audit log. A node that
  starts on a copy of its whole data directory serves nothing until it has compared it with the
  other node. On a single node, only an audit log on another disk reveals an older directory.

Damaged files and power failures:

* A node that is killed after its database was deleted, and before it has saved it, loses the writes
  that the other node lacks. It checks its files every 50 ms.
* The background scan reads through the operating system's cache, so it can miss damage to a block
  until that block has left the cache. It does not read the audit log.
* If a primary loses power and is replaced, its audit log may show the writes of its last 0.1 s with
  the outcome `unknown`, although they were acknowledged.
"""
