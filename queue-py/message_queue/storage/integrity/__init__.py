"""The detection of damaged or copied files, and the remedies that need no peer.

Read the modules in this order:

```
inspection.py        the read-only examination before each start
anchors.py           recognizing a copy of the directory
metadata_repair.py   replacing the small files next to the log
scan.py              finding damage while the node runs
salvage.py           accepting a loss
```
"""
