"""Where core, storage and peers meet. Begin with node.py.

commit_queue.py holds the steps that wait for the log, membership.py carries out joins and leaves,
inspection.py and cluster_view.py answer people's questions about this node and about all.
"""

from mesi_cache.node.node import Node

__all__ = ["Node"]
