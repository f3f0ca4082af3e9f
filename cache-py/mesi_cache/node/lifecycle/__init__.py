"""The cache's use of nodekit's lifecycle of data directories.

resources.py      Locks and inspects the directory, and opens it if it has no damage.
gate.py           Waits with a damaged directory.
guard.py          Keeps an open directory out of the cluster while it is empty or outdated.
proof.py          Decides whether the running members have all of this member's keys.
repair.py         Gives up a running node's data.
start_records.py  Detects an outdated directory from what releases 0.3.0 and 0.4.0 have stored.
"""
