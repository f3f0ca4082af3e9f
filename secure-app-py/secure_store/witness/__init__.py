"""The witness process, which lets a pair fail over automatically.

Its rules are in `core/replication/witness.py`, and its flags in `config.py`.

Read the modules in this order:

```
server.py       startup, requests and shutdown
record_file.py  the two files of the witness's record
directory.py    whether the data directory may be used
relay.py        one address that leads to the primary
```
"""
