"""An HTTP client for programs that use the cache without being a member of the cluster.

`http_client.py` is the public API. `protocol.py` translates between operations and HTTP messages,
`cluster.py` sends those messages with retries, and `routing.py` finds the home of each key.
`write_ids.py` provides the labels that make it safe to retry a write. `reader.py` serves reads from
`near_cache.py` where it can.
"""

from mesi_cache.client.http_client import CacheClient
from mesi_cache.client.protocol import Row

__all__ = ["CacheClient", "Row"]
