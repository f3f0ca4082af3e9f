"""The witness process, which lets a pair fail over automatically. See `core/replication/witness.py`."""
