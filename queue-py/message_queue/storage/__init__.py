"""Durable storage: the segmented log, snapshots, recovery and compaction.

All partitions share one log, because 64 files would need 64 syncs. Only leaders keep bodies in
memory, and every read from disk verifies a checksum. `core/delivery/index.py` locates each put.

Read the modules in this order:

```
store.py        the interface to the node
records.py      encoding a record
segments.py     the format of the log's files
log.py          appending and syncing
recovery.py     replaying the log at a start
snapshot.py     shortening that replay
compaction.py   reclaiming the space of dead records
extent.py       distinguishing lost data from a torn write
disk_space.py   keeping enough free space for acks
data_dir.py     the directory's lock and identity
ring_file.py    the stored ring
integrity/      detecting damage and copies, and accepting a loss
legacy.py       the formats of earlier releases
```
"""
