"""The delivery of a client's requests, with failover and retries.

A request that fails without any effect is retried until the client's timeout, which hides a restart
or a failover. If that does not help, the key's *home* (the member that stores it) is considered
down. Later requests for its keys try each node once and then fail, until one of them succeeds. An
outage thus costs one wait rather than one wait per call.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import NamedTuple

from mesi_cache.client.protocol import RESPONSE_FULL, Row, parse_response
from mesi_cache.client.routing import HomeRouter
from mesi_cache.errors import Untrusted, WrongService
from mesi_cache.vendor.nodekit.client.arguments import Settings
from mesi_cache.vendor.nodekit.client.errors import NodeError, UnavailableError, UntrustedError
from mesi_cache.vendor.nodekit.client.failover import Limits
from mesi_cache.vendor.nodekit.client.group import NodeGroup
from mesi_cache.vendor.nodekit.client.messages import Request, Response, Safety
from mesi_cache.vendor.nodekit.client.nodes import Health
from mesi_cache.vendor.nodekit.client.transport import Transport

MAX_BATCH = 1000
BATCH_BYTES = 1 << 19  # Half of a node's default --max_body_bytes.
BATCH_RETRY_S = 0.1
_NO_NODE_RESPONDS = Row(definite=True, reason="no node is responding")


class BatchRoute(NamedTuple):
    """A route that takes a list of items in `field`, and returns one result for each."""

    path: str
    field: bytes
    safety: Safety


READ_MANY = BatchRoute("/mread", b"keys", Safety.READ)
WRITE_MANY = BatchRoute("/mwrite", b"items", Safety.ONCE)
DELETE_MANY = BatchRoute("/mdelete", b"keys", Safety.ONCE)


class Cluster:
    """The nodes of one cluster, as seen by a client.

    Methods that take `fail_after_s` use it for reads whose caller has an alternative to the cache.
    Such a read tries each node at most once, within that time.
    """

    def __init__(
        self, settings: Settings, transport: Transport, timeout_s: float, *, route_to_home: bool
    ) -> None:
        self.group = NodeGroup(settings, transport)
        self.router = HomeRouter(self.group, is_enabled=route_to_home)
        self._now = transport.now
        self._timeout_s = timeout_s
        # Until a node has responded, the URLs may be wrong, and waiting would not help.
        self._limits = Limits(timeout_s, retry_unreachable=False)
        self._down_homes: set[str] = set()

    async def send(self, key: str, request: Request, fail_after_s: float | None = None) -> Row:
        """Send a request about `key`, first to the key's home."""
        router = self.router
        url = request.prefer = router.choose_url(key)
        is_usual = fail_after_s is None and not self._down_homes
        limits = self._limits if is_usual else self._choose_limits(key, fail_after_s)
        if limits is None:
            return _NO_NODE_RESPONDS
        try:
            response = await self.group.send(request, limits)
        except NodeError as error:
            row = self._interpret_failure(error)
            if fail_after_s is None:
                self._down_homes.add(router.home(key))
            return row
        if response.url != url or response.sent_s >= router.refresh_at_s:
            self._record_response(url, response)
        if self._down_homes:
            self._down_homes.discard(router.home(key))
        return parse_response(response)

    async def send_to_any_node(self, request: Request) -> Row:
        """Send a request that concerns all homes."""
        return (await self._deliver(request, self._limits))[0]

    def _choose_limits(self, key: str, fail_after_s: float | None) -> Limits | None:
        """Return the limits for a request, or None if it should fail without being sent."""
        if fail_after_s is None and self.router.home(key) not in self._down_homes:
            return self._limits
        if self.group.monitor.first_choice().health is Health.SILENT:
            return None  # Probes detect when a node responds again.
        return Limits(min(fail_after_s or self._timeout_s, self._timeout_s), retry_s=0.0)

    async def _deliver(self, request: Request, limits: Limits | None) -> tuple[Row, str]:
        """Return the result of a request, and the URL of the node that served it, if any."""
        if limits is None:
            return _NO_NODE_RESPONDS, ""
        try:
            response = await self.group.send(request, limits)
        except NodeError as error:
            return self._interpret_failure(error), ""
        self._record_response(request.prefer, response)
        return parse_response(response), response.url

    def _record_response(self, chosen_url: str | None, response: Response) -> None:
        if not self._limits.retry_unreachable:
            self._limits = Limits(self._timeout_s)
        self.router.record_response(chosen_url, response)

    def _interpret_failure(self, error: NodeError) -> Row:
        """Return the row for an outage. Raise the exception for a mistake in the settings."""
        if not isinstance(error, UnavailableError):
            error_type = Untrusted if isinstance(error, UntrustedError) else WrongService
            raise error_type(str(error)) from None
        if error.last_response is not None:
            self.router.refresh_if_due()
        return Row(definite=error.definite, reason=str(error))

    async def send_batch(
        self, route: BatchRoute, items: Mapping[str, bytes], fail_after_s: float | None = None
    ) -> dict[str, Row]:
        """Send the JSON item of each key, in as many requests as needed. Return a row per key."""
        rows: dict[str, Row] = {}
        for keys in _split_into_batches(items):
            rows |= await self._send_one_batch(
                route, {key: items[key] for key in keys}, fail_after_s
            )
        return rows

    async def _send_one_batch(
        self, route: BatchRoute, items: Mapping[str, bytes], fail_after_s: float | None
    ) -> dict[str, Row]:
        """Send a batch to one node, which contacts all homes in parallel.

        Items that fail without any effect are sent to the other nodes in turn.
        """
        rows: dict[str, Row] = {}
        keys = list(items)
        url = self.router.choose_url(keys[0])
        tried_urls: set[str] = set()
        deadline_s = self._now() + (self._timeout_s if fail_after_s is None else fail_after_s)
        while keys:
            body = b'{"%b":[%b]}' % (route.field, b",".join([items[key] for key in keys]))
            request = Request("POST", route.path, route.safety, body, prefer=url)
            limits = self._choose_limits(keys[0], fail_after_s)
            if limits is not None and rows:
                limits = replace(limits, timeout_s=max(deadline_s - self._now(), BATCH_RETRY_S))
            result, served_by = await self._deliver(request, limits)
            if result.definite is not None:
                rows |= dict.fromkeys(keys, result)
                break
            rows |= dict(zip(keys, result.results, strict=True))
            if any(rows[key].error == RESPONSE_FULL for key in keys):
                deadline_s = self._now() + self._timeout_s  # The node is making progress.
                keys = [key for key in keys if _may_resend(route, rows[key])]
                continue
            keys = [key for key in keys if _may_resend(route, rows[key])]
            if not keys or self._now() >= deadline_s:
                break
            tried_urls |= {served_by, url or ""}
            url = self._first_untried_url(tried_urls)
            if url is None:
                if fail_after_s is not None or self._down_homes.issuperset(
                    map(self.router.home, keys)
                ):
                    break
                tried_urls.clear()
                await self.group.sleep(BATCH_RETRY_S)
        if fail_after_s is None:
            self._update_down_homes(rows)
        return rows

    def _first_untried_url(self, tried_urls: set[str]) -> str | None:
        candidates = self.group.monitor.candidates()
        return next((node.url for node in candidates if node.url not in tried_urls), None)

    def _update_down_homes(self, rows: Mapping[str, Row]) -> None:
        if self._down_homes:
            self._down_homes.difference_update([self.router.home(key) for key in rows])
        self._down_homes.update(
            [self.router.home(key) for key, row in rows.items() if row.definite is not None]
        )


def _may_resend(route: BatchRoute, row: Row) -> bool:
    """Return whether an item of a batch was not served, and can safely be sent again."""
    if row.definite is None:
        return row.error == RESPONSE_FULL
    return row.definite or route.safety is Safety.READ


def _split_into_batches(items: Mapping[str, bytes]) -> Iterator[list[str]]:
    """Group the keys of `items` into batches of at most `MAX_BATCH` keys and `BATCH_BYTES`."""
    keys: list[str] = []
    size = 0
    for key, item in items.items():
        if keys and (len(keys) == MAX_BATCH or size + len(item) > BATCH_BYTES):
            yield keys
            keys, size = [], 0
        keys.append(key)
        size += len(item)
    if keys:
        yield keys
