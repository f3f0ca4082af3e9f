"""An asyncio HTTP client for programs that use the cache without being a member of the cluster."""

from mesi_cache.client.http_client import CacheClient, Row

__all__ = ["CacheClient", "Row"]
