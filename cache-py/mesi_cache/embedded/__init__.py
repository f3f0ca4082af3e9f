"""A cache node that runs inside another program.

`cache_node.py` is the public API. `lifecycle.py` starts and stops the member on the event loop
tracked by `host_loop.py`. `address_slots.py` chooses the member's address from the program's list,
and `address_list.py` handles changes to that list. `slot_check.py` rejects unsafe changes.
"""

from mesi_cache.embedded.cache_node import CacheNode
from mesi_cache.errors import Entry

__all__ = ["CacheNode", "Entry"]
