"""The audit log on disk. `core/audit.py` defines its format.

Read the modules in this order:

```
audit_log.py      the log of a running node
audit_worker.py   the thread that writes one copy
audit_files.py    writing, rotating and reading the files
anchors.py        signed checkpoints of the peer's log
audit_archive.py  archiving old segments
```
"""
