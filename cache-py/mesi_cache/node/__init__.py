"""The layer that connects the core to storage, peers and clients.

Start with `executor.py`, which executes the core's effects, and `client_calls.py`, which starts
reads and writes. `commit_queue.py` holds steps until the log is durable. `membership.py` executes
joins and leaves, and `failover.py` stores views and copies keys. `inspection.py` and
`cluster_view.py` serve the diagnostic routes and the dashboard. `node.py` connects all of this, and
`member.py` adds the socket and the HTTP server.
"""

from mesi_cache.node.node import NodeDriver

__all__ = ["NodeDriver"]
