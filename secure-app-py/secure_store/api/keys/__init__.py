"""The handlers that read, write and watch keys.

Read the modules in this order:

```
operations.py    reading, writing and listing
conditions.py    If-Match and If-None-Match
large_values.py  values that span several records
watch.py         the handler of GET /watch
```
"""
