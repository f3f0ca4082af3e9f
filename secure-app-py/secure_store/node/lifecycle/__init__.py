"""The store's part of the lifecycle of a data directory. `server.serve` shows the whole start.

Read the modules in this order:

```
proof.py       when the other node may be the source of a repair
directory.py   the facts of the closed and the open directory, and the messages
startup.py     inspection, waiting and repair before the database opens
lost_files.py  restoring files that were deleted during a run
```
"""
