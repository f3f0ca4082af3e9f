"""The delivery of a client's requests, with failover and retries.

A request that fails without any effect is retried until the client's timeout, which hides a restart
or a failover. If that does not help, the key's *home* (the member that stores it) is considered
down. Later requests for its keys try each node once and then fail, until one of them succeeds. An
outage thus costs one wait rather than one wait per call.

A write whose outcome is unknown is canceled through another node. That reveals whether the write
was applied, and if it was not, ensures that it never will be. Only then is it sent again.

If the call ends before that, because it is canceled or times out, the write stays *unresolved*. A
later write to one of its keys cancels it first, and fails if that is impossible. A cluster without
backups cannot cancel writes at all, so there the later write proceeds.
"""

import math
import time
from collections.abc import Mapping, Sequence
from itertools import chain
from typing import NamedTuple

from msgspec.structs import replace

from mesi_cache.client.protocol import (
    APPLIED,
    CANNOT_CANCEL,
    RESPONSE_FULL,
    Row,
    cancel_request,
    parse_response,
)
from mesi_cache.client.routing import SLOW_RESPONSE_S, HomeRouter
from mesi_cache.client.write_ids import CLEAR_KEY, LabeledWrite
from mesi_cache.core.batches import split_by_size
from mesi_cache.core.step import FORGOTTEN_REASON
from mesi_cache.core.stored_form import MAX_BATCH, is_safe_path
from mesi_cache.errors import CacheError
from mesi_cache.vendor.nodekit.client.errors import (
    NodeError,
    UnavailableError,
    to_unavailable,
)
from mesi_cache.vendor.nodekit.client.failover import Limits, limits_for
from mesi_cache.vendor.nodekit.client.group import NodeGroup
from mesi_cache.vendor.nodekit.client.messages import Request, Response, Safety
from mesi_cache.vendor.nodekit.client.nodes import Health
from mesi_cache.vendor.nodekit.client.settings import Settings
from mesi_cache.vendor.nodekit.client.transport.transport import Transport
from mesi_cache.vendor.nodekit.client.unresolved import UnresolvedWrites

BATCH_BYTES = 1 << 19  # Half of a node's default --max_body_bytes.
RETRY_S = 0.1
CANCEL_WINDOW_S = 300.0  # Half of the time for which the nodes remember a session's latest write.
CLEAR_STEP_TIMEOUT_S = 5.0  # A node responds to one `/clear` request within this time.
# A node starts deletes for up to a second after its `/clear` was canceled (`node/compound.py`), and
# a failover can delay them by another three.
CLEAR_DRAIN_S = 4.0
_NO_NODE_RESPONDS = Row(definite=True, reason="no node is responding")
_EARLIER_WRITE = "Not sent, because an earlier write may still run and replace it"
_WRONG_KEY = Row(definite=False, reason="received the response for another key")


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
    Such a read tries each node at most once, within that time after it has left the client's queue.

    Attributes:
        waits_for_restart: Whether to keep trying while no node accepts a connection.
    """

    def __init__(
        self, settings: Settings, transport: Transport, timeout_s: float, *, route_to_home: bool
    ) -> None:
        self.group = NodeGroup(settings, transport)
        self.router = HomeRouter(self.group, is_enabled=route_to_home)
        self.waits_for_restart = True
        self._now = transport.now
        # Until a node has responded, the URLs may be wrong, and waiting would not help.
        self._limits = replace(limits_for(timeout_s), retry_unreachable=False)
        self._timeout_s = self._limits.timeout_s
        self._down_homes: set[str] = set()
        self._unresolved = UnresolvedWrites[LabeledWrite]()

    async def send(self, key: str, request: Request, fail_after_s: float | None = None) -> Row:
        """Send a read of `key`, first to the key's home."""
        is_usual = fail_after_s is None and not self._down_homes
        limits = self._limits if is_usual else self._choose_limits(key, fail_after_s)
        row = await self._send_to_home(key, request, limits)
        if row.definite is not None and fail_after_s is None:
            self._down_homes.add(self.router.home(key))
        return row

    async def send_write(self, key: str, path: str, body: bytes, headers: bytes = b"") -> Row:
        """Send a write of `key`, and apply it at most once. `headers` has its idempotency key."""
        keys, deadline_s = (key,), self._now() + self._timeout_s
        limits = self._choose_limits(key, None) if self._down_homes else self._limits
        if earlier := self._find_unresolved(keys):
            if failure := await self._resolve(earlier, deadline_s):
                self._down_homes.add(self.router.home(key))
                return failure
            limits = self._shorten(limits, deadline_s)
        safety, pause_s = Safety.IDEMPOTENT if headers else Safety.ONCE, 0.0
        while True:
            with LabeledWrite(self._unresolved, keys) as write:
                request, sent_at = Request("POST", path, safety, body, headers), time.time()
                row = await self._send_to_home(key, self._label(request, write), limits)
                if row.field == "write_id":  # A node of 0.8.0 rejects it beside an idempotency key.
                    request.target = path
                    row = await self._send_to_home(key, request, limits)
                write.may_run = row.definite is False
                if headers or not write.may_run:  # An idempotent request has been repeated already.
                    break
                row = (await self._find_outcomes(write, {key: row}, sent_at, deadline_s))[key]
            remaining_s = deadline_s - self._now() - pause_s
            if not row.definite or remaining_s <= 0:
                break
            await self.group.sleep(pause_s)
            limits, pause_s = Limits(remaining_s), RETRY_S
        if row.definite is not None:
            self._down_homes.add(self.router.home(key))
        elif earlier := self._find_unresolved(keys):
            # After `task.cancel()`, the canceled call may have ended only during this one.
            await self._resolve(earlier, deadline_s)
        return row

    async def send_clear(self, prefix: str, body: bytes) -> Row:
        """Send one step of `clear`. If its outcome is unknown, cancel it and send it again."""
        deadline_s = self._now() + self._timeout_s + CLEAR_STEP_TIMEOUT_S
        keys = chain.from_iterable(self._unresolved.keys.copy().values())
        earlier = self._unresolved.find(key for key in keys if key.startswith(prefix))
        if failure := await self._resolve(earlier, deadline_s):
            return failure
        is_repeated = False
        while True:
            with LabeledWrite(self._unresolved, prefix=prefix) as write:
                request = Request("POST", "/clear", Safety.ONCE, body, wait_s=CLEAR_STEP_TIMEOUT_S)
                row, _ = await self._deliver(self._label(request, write), self._limits)
                write.may_run = row.definite is False
            if not write.may_run:
                break
            await self._cancel(write, deadline_s)
            if write.drained_s is None:
                return row
            await self._resolve([write], math.inf)
            is_repeated = True
        return replace(row, definite=False) if is_repeated and row.definite else row

    def _label(self, request: Request, write: LabeledWrite) -> Request:
        request.target += f"?write_id={write.id}"
        request.is_cancelable, request.on_send = self.router.can_cancel, write.mark_sent
        return request

    async def _send_to_home(self, key: str, request: Request, limits: Limits | None) -> Row:
        if limits is None:
            return _NO_NODE_RESPONDS
        router = self.router
        url = request.prefer = router.choose_url(key)
        try:
            response = await self.group.send(request, limits)
        except NodeError as error:
            return self._interpret_failure(error)
        if (
            response.url != url
            or response.sent_s >= router.refresh_at_s
            or response.received_s - response.sent_s > SLOW_RESPONSE_S
        ):
            self._record_response(url, response)
        if self._down_homes:
            self._down_homes.discard(router.home(key))
        row = parse_response(request, response)
        return row if row.key == key or not row.key else _WRONG_KEY

    async def _find_outcomes(
        self, write: LabeledWrite, rows: dict[str, Row], sent_at: float, deadline_s: float
    ) -> dict[str, Row]:
        """Cancel a request, to determine the outcomes that it has left unknown.

        Args:
            write: The request.
            rows: The result of each key of the request, in order.
            sent_at: The wall-clock time at which the request was sent.
            deadline_s: When to give up, on the transport's clock.

        Returns:
            The same rows, with each unknown outcome replaced by a success or a definite failure if
            that was possible.
        """
        result = await self._cancel(write, deadline_s)
        # The wall clock also advances while the machine is suspended.
        if len(result.results) != len(rows) or abs(time.time() - sent_at) > CANCEL_WINDOW_S:
            return rows
        return rows | {
            key: outcome if outcome.status == APPLIED else Row(definite=True, reason=row.reason)
            for (key, row), outcome in zip(rows.items(), result.results, strict=True)
            if row.definite is False
        }

    async def _cancel(self, write: LabeledWrite, deadline_s: float) -> Row:
        """Send `POST /cancel`, and clear `write.may_run` unless another attempt is needed."""
        limits = self._choose_limits(write.keys[0], None)
        if self._now() >= deadline_s:
            return Row(definite=True, reason="timed out")
        try:
            result, _ = await self._deliver(
                cancel_request(write.id, write.keys), self._shorten(limits, deadline_s)
            )
        except CacheError as error:  # The token may have been revoked since the write was sent.
            return Row(definite=True, reason=str(error))
        # A home that has forgotten the outcome of a write still rejects its late copies.
        is_canceled = bool(result.results) or FORGOTTEN_REASON in result.reason
        if is_canceled and write.prefix is not None:
            write.drained_s = self._now() + CLEAR_DRAIN_S
        if is_canceled or result.error == CANNOT_CANCEL:
            write.may_run = False
        return result

    def _find_unresolved(self, keys: Sequence[str]) -> list[LabeledWrite]:
        """Return the writes to resolve before a write of `keys`."""
        if not self._unresolved.keys:
            return []
        return self._unresolved.find(keys) + [
            clear
            for clear in self._unresolved.of_key(CLEAR_KEY)
            if any(key.startswith(clear.prefix or "") for key in keys)
        ]

    async def _resolve(self, writes: Sequence[LabeledWrite], deadline_s: float) -> Row | None:
        """Ensure that none of `writes` takes effect later. Return the failure, if there is one."""
        for write in writes:
            if write.may_run:
                result = await self._cancel(write, deadline_s)
                if write.may_run:
                    return Row(definite=True, reason=f"{_EARLIER_WRITE}: {result.reason}")
        for write in writes:
            while write.drained_s is not None and (wait_s := write.drained_s - self._now()) > 0:
                if write.drained_s > deadline_s:
                    return Row(definite=True, reason=f"{_EARLIER_WRITE}: retry in {wait_s:.1f} s")
                await self.group.sleep(wait_s)
            self._unresolved.discard(write)
        return None

    def _shorten(self, limits: Limits | None, deadline_s: float) -> Limits | None:
        """Return the limits for the time that is left until `deadline_s`."""
        return limits and replace(limits, timeout_s=max(deadline_s - self._now(), RETRY_S))

    def _choose_limits(self, key: str, fail_after_s: float | None) -> Limits | None:
        """Return the limits for a request, or None if it should fail without being sent."""
        if fail_after_s is None and self.router.home(key) not in self._down_homes:
            return self._limits
        if self.group.monitor.first_choice().health is Health.SILENT:
            return None  # Probes detect when a node responds again.
        timeout_s = min(fail_after_s or self._timeout_s, self._timeout_s)
        return Limits(timeout_s, retry_s=0.0, queue_s=self._timeout_s - timeout_s)

    async def _deliver(self, request: Request, limits: Limits | None) -> tuple[Row, str]:
        """Return the result of a request, and the URL of the node that served it, if any."""
        if limits is None:
            return _NO_NODE_RESPONDS, ""
        try:
            response = await self.group.send(request, limits)
        except NodeError as error:
            return self._interpret_failure(error), ""
        self._record_response(request.prefer, response)
        return parse_response(request, response), response.url

    def _record_response(self, chosen_url: str | None, response: Response) -> None:
        if not self._limits.retry_unreachable and self.waits_for_restart:
            self._limits = replace(self._limits, retry_unreachable=True)
        self.router.record_response(chosen_url, response)

    def _interpret_failure(self, error: NodeError) -> Row:
        """Return the row for an outage. Raise the exception for a mistake in the settings."""
        if not isinstance(error, UnavailableError):
            raise to_unavailable(error) from None
        if error.last_response is not None:
            self.router.refresh_if_due()
        return Row(definite=error.definite, reason=str(error))

    async def send_batch(
        self, route: BatchRoute, items: Mapping[str, bytes], fail_after_s: float | None = None
    ) -> dict[str, Row]:
        """Send the JSON item of each key, in as many requests as needed. Return a row per key."""
        rows: dict[str, Row] = {}
        batches = list(split_by_size(items, lambda key: len(items[key]), BATCH_BYTES, MAX_BATCH))
        if len(batches) > 1:
            # A node rejects a whole batch if it is too large, or has a key that is unsafe for an
            # HTTP origin. Such a batch goes first, so that the call fails before any change.
            batches.sort(key=lambda keys: -sum(len(items[key]) for key in keys))
            batches.sort(key=lambda keys: all(map(is_safe_path, keys)))
        for keys in batches:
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
            limits = self._choose_limits(keys[0], fail_after_s)
            if rows:
                limits = self._shorten(limits, deadline_s)
            request = Request("POST", route.path, route.safety, body, prefer=url)
            if route.safety is Safety.READ:
                result, served_by = await self._deliver(request, limits)
            else:
                result, served_by = await self._deliver_writes(request, keys, limits, deadline_s)
            rows |= _rows_by_key(keys, result)
            if result.definite is not None:
                break
            keys = [key for key in keys if _may_resend(route, rows[key])]
            if any(rows[key].error == RESPONSE_FULL for key in keys):
                deadline_s = self._now() + self._timeout_s  # The node is making progress.
                continue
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
                await self.group.sleep(RETRY_S)
        if fail_after_s is None:
            self._update_down_homes(rows)
        return rows

    async def _deliver_writes(
        self, request: Request, keys: Sequence[str], limits: Limits | None, deadline_s: float
    ) -> tuple[Row, str]:
        """Do the same as `_deliver` for a batch of writes, and cancel those with no outcome."""
        if earlier := self._find_unresolved(keys):
            if failure := await self._resolve(earlier, deadline_s):
                return failure, ""
            limits = self._shorten(limits, deadline_s)
        with LabeledWrite(self._unresolved, keys) as write:
            sent_at = time.time()
            result, served_by = await self._deliver(self._label(request, write), limits)
            rows = _rows_by_key(keys, result)
            write.may_run = any(row.definite is False for row in rows.values())
            if write.may_run:
                rows = await self._find_outcomes(write, rows, sent_at, deadline_s)
                return Row(results=tuple(rows.values())), served_by
        await self._resolve(self._find_unresolved(keys), deadline_s)  # As in `send_write`.
        return result, served_by

    def _first_untried_url(self, tried_urls: set[str]) -> str | None:
        candidates = self.group.monitor.candidates()
        return next((node.url for node in candidates if node.url not in tried_urls), None)

    def _update_down_homes(self, rows: Mapping[str, Row]) -> None:
        if self._down_homes:
            self._down_homes.difference_update([self.router.home(key) for key in rows])
        self._down_homes.update(
            [self.router.home(key) for key, row in rows.items() if row.definite is not None]
        )


def _rows_by_key(keys: Sequence[str], result: Row) -> dict[str, Row]:
    """Return the row of each key of a batch. If the whole request failed, each gets that row."""
    if result.definite is not None:
        return dict.fromkeys(keys, result)
    rows = result.results
    if len(rows) != len(keys) or any(
        row.key not in (key, "") for key, row in zip(keys, rows, strict=True)
    ):
        return dict.fromkeys(keys, _WRONG_KEY)
    return dict(zip(keys, rows, strict=True))


def _may_resend(route: BatchRoute, row: Row) -> bool:
    """Return whether an item of a batch was not served, and can safely be sent again."""
    if row.definite is None:
        return row.error == RESPONSE_FULL
    return row.definite or route.safety is Safety.READ
