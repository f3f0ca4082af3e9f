"""The encrypted SQLite database.

Read the modules in this order:

```
connection.py    the schema and transactions
state_tables.py  keys, values, tokens, policies and cached responses
database.py      the replication log and snapshots
row_tables.py    visiting every encrypted row
space_upkeep.py  limits on the size of the files
disk_reserve.py  the reserve of free space
```
"""
