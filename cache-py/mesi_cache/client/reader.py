"""A client's reads, which its near cache serves if it has one."""

import asyncio
import weakref
from collections.abc import Iterable, Sequence

from mesi_cache.client.cluster import READ_MANY, Cluster
from mesi_cache.client.near_cache import NearCache
from mesi_cache.client.operations import ReadResponse
from mesi_cache.client.protocol import Row, encode_json, read_request, to_read_response
from mesi_cache.core.step import Found
from mesi_cache.errors import invalid_argument
from mesi_cache.vendor.nodekit.client.transport.asyncio_transport import AsyncioTransport

# A hit needs no waiting. A task that polls a key would thus block its event loop forever, unless
# it is suspended after this many reads.
READS_PER_SUSPENSION = 200


class Reader:
    """The read path of one client. `Cluster` explains `fail_after_s`.

    Attributes:
        near: The near cache, or None if the capacity is 0.
    """

    def __init__(self, cluster: Cluster, capacity: int) -> None:
        if type(capacity) is not int:
            raise invalid_argument(f"capacity: expected a number of values, got {capacity!r}")
        if capacity < 0:
            raise invalid_argument(f"capacity: expected 0 or more, got {capacity}")
        self._cluster = cluster
        self.near = NearCache(capacity, cluster.router) if capacity else None
        self._can_suspend = isinstance(cluster.group.transport, AsyncioTransport)
        self._reads = 0  # Since the latest suspension.
        if self.near is not None:  # Its sessions would outlive a client that is never closed.
            weakref.finalize(self, self.near.start_release, lambda: None).atexit = False

    def peek(self, key: str) -> Found | None:
        """Return a hit, or None if the caller must use `read`."""
        return None if self.near is None or self._count_read() else self.near.lookup(key)

    def _count_read(self) -> bool:
        """Return whether this read must let other tasks run."""
        self._reads += 1
        return self._can_suspend and self._reads > READS_PER_SUSPENSION

    async def _suspend(self) -> None:
        self._reads = 0
        await asyncio.sleep(0)

    async def read(self, key: str, fail_after_s: float | None = None) -> ReadResponse:
        """Read one key."""
        near = self.near
        if near is not None:
            if self._count_read():
                await self._suspend()
            if (hit := near.lookup(key)) is not None:
                return hit
        response = to_read_response(await self._cluster.send(key, read_request(key), fail_after_s))
        if near is not None and isinstance(response, Found):
            near.record_miss(key, response)
        return response

    async def read_many(
        self, keys: Sequence[str], fail_after_s: float | None
    ) -> list[ReadResponse]:
        """Read several distinct keys, with one request for all that have no copy."""
        near, responses = self.near, dict[str, ReadResponse]()
        if near is not None:
            if self._count_read():
                await self._suspend()
            responses = {key: hit for key in keys if (hit := near.lookup(key)) is not None}
        if misses := [key for key in keys if key not in responses]:
            for key, row in (await self.read_rows(misses, fail_after_s)).items():
                response = responses[key] = to_read_response(row)
                if near is not None and isinstance(response, Found):
                    near.record_miss(key, response)
        return [responses[key] for key in keys]

    async def read_rows(self, keys: Iterable[str], fail_after_s: float | None) -> dict[str, Row]:
        """Read several keys from the cluster, without using the near cache."""
        items = {key: encode_json(key) for key in keys}
        return await self._cluster.send_batch(READ_MANY, items, fail_after_s)
