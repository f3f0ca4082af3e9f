"""The data directory's lock and its small files.

Read the modules in this order:

    data_dir.py          The lock and `identity.json`.
    mirrored_file.py     Stores each of the next three files twice.
    epoch_file.py        `started.json`, with the epoch and the longest lease.
    members_file.py      `members.json`, with the member list.
    replication_file.py  `replication.json`, with the view and the votes.
    disk_reserve.py      Reserves space for a full disk.
    disk_probe.py        Measures the duration of a sync.
"""
