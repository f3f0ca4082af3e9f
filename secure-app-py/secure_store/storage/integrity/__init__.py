"""The detection of damaged or outdated data, and the recovery from it.

Read the modules in this order:

```
commit_marker.py  a record of the commits outside the database
inspection.py     the examination at each start
rollback.py       detecting an older database
stray_wal.py      detecting an older write-ahead log
scan.py           decrypting every row
repair.py         starting a repair from the other node
rescue.py         saving an open database whose files were deleted
accepted_loss.py  rebuilding a directory without an intact copy
salvage.py        copying the readable rows
wal_frames.py     reading past a damaged frame
```

secure-app-py/docs/guarantees.md lists the limits of detection and recovery.
"""
