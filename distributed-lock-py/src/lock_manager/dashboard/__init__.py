"""The lock manager's dashboard, which every node serves at `/`.

* The banner names up to five locks whose waiters have made no progress for 15 seconds, and their
  holders. An election's standby does not count.
* The wait-for graph shows up to 40 clients. A deadlock that the cluster rejected is highlighted for
  a minute. Once one of the waits in its cycle has ended, it is drawn separately from the current
  waits.
* A node that is cut off from the leader marks its locks as stale.
* Viewing needs the `read` right. With `admin`, you can open a lock and force its release. The
  dashboard first checks that the hold is still the one displayed. The leader logs the reason that
  you enter.
* With `--classroom`, the dashboard also draws Raft live: each node's election timer, the messages
  in flight, and the logs side by side. The data comes from `GET /raft`, which exists only in that
  mode. `break.sh` cuts only the Raft links, so every node shows both sides of its partitions.

This package holds the static files. Those that all services share are in nodekit.
"""
