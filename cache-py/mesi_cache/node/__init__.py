"""The layer that connects the core to storage, peers and clients.

Start with `node.py`. `commit_queue.py` holds steps until the log is durable, and `membership.py`
executes joins and leaves. `inspection.py` and `cluster_view.py` serve the diagnostic routes and the
dashboard. `member.py` assembles all of this into a running server.
"""

from mesi_cache.node.node import NodeDriver

__all__ = ["NodeDriver"]
