"""The single writer of the database.

Read the modules in this order:

```
writer.py            the interface to the engine
commit_scheduler.py  when transactions run, and on which thread
transactions.py      the contents of a transaction
writer_thread.py     slow work, and waiting for space
backlog.py           decided records that are not applied yet
saved_watermark.py   storing the audit log's progress
space_upkeep.py      limits on the size of the files
reencryption.py      moving all rows to a new data key
```
"""
