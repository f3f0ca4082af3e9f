"""The witness process, which lets a pair fail over automatically.

Its rules are in `core/replication/witness.py`.
"""
