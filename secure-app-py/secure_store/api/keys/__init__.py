"""The handlers that read, write and watch keys.

Read the modules in this order:

```
operations.py    reading, writing and listing
conditions.py    If-Match and If-None-Match
large_values.py  values that span several records
shared_reads.py  one slow read for several requests
watch_source.py  the handler of GET /watch
watch.py         a watch's stream
watch_events.py  the events for a log record
```
"""
