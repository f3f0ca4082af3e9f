"""The stored data, and the planning that turns a client's write into a log record.

Read the modules in this order:

```
changes.py         the contents of a record
kv.py              versioned keys
plan.py            planning a write
idempotency.py     cached responses for retries
token_capacity.py  making room for a new token
large_values.py    values that span several records
cluster_clock.py   the clock for irreversible actions
```
"""
