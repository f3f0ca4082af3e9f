"""The encrypted SQLite database.

Read the modules in this order:

```
connection.py    the schema and transactions
state_tables.py  keys, values, tokens, policies and cached responses
database.py      the replication log and snapshots
row_tables.py    visiting every encrypted row
row_index.py     checking each read against the current rows
compact_sets.py  the data structures of that index
damage.py        which errors indicate damage
disk_reserve.py  the reserve of free space
```
"""
