"""The mechanisms with which a node observes its disk.

* `errors` classifies the errors of the operating system and of SQLite.
* `space` measures the free space and keeps a reserve file.
* `latency` measures how long operations take, including one that has not returned.
* `condition` logs and describes a slow or full disk.
* `file_watch` detects that a path no longer leads to an open file.
* `copy_hint` recognizes a directory that was replaced with a copy.
* `scan` schedules the background verification of stored data.

Each service supplies its thresholds, and decides which node takes over from a bad disk.
docs/disks.md lists those rules.
"""
