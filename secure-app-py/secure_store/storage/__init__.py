"""Durable storage: the encrypted SQLite database, the keyring, the audit log and backups.

Read the modules in this order:

```
data_dir.py       ownership and locking
keyring.py        the encryption keys
database/         the log and the state tables
writer/           committing to the database
view.py           the in-memory view for reads and planning
audit/            the audit log's files
secured_mark.py   the mark that keeps the demo tokens from real data
static_access.py  the tokens file and the policies file
unused_chunks.py  the chunks of large values that can be removed
integrity/        detecting and repairing damage
backup.py         backups
legacy/           old stored formats
```
"""
