"""The queue's part of the shared lifecycle, which decides whether a data directory may be used.

Read the modules in this order:

```
directory.py      what a node reports, what counts as proof, and the reasons to wait
startup.py        the closed directory, which is inspected before anything is written
recovery.py       from the opened log to the replication core
repair.py         the open directory, which suspends the node and follows a repair
disk_monitor.py   full, slow and failing disks
doctor.py         examining and salvaging the directory of a stopped node
```
"""
