"""A node inside another program. Begin with cache_node.py, which is what that program calls.

embedded.py starts and stops its member, on the event loop of host_loop.py, at an address that
places.py picks from the program's list (address_list.py).
"""

from mesi_cache.embedded.cache_node import CacheNode
from mesi_cache.errors import Entry

__all__ = ["CacheNode", "Entry"]
