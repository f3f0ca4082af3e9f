"""The sequences of requests that acquire, renew, release and watch locks.

The coroutines in this module wait only for the cluster. They therefore serve both the asyncio
client and, on plain sockets, the blocking client.
"""

import logging
import math
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

from lock_manager.client.cluster import Cluster, Reply
from lock_manager.client.errors import (
    LockError,
    LockTimeout,
    Unavailable,
    lease_lost,
    raise_for_response,
    release_refused,
)
from lock_manager.client.identity import derive_client_id
from lock_manager.client.leases import Lease
from lock_manager.client.specs import LockSpec, check_name
from lock_manager.vendor.nodekit.client.errors import WaitElapsedError
from lock_manager.vendor.nodekit.client.numbering import NumberedRequest, RequestNumbering

MAX_WAIT_MS = 86_400_000  # The server's limit. A longer wait consists of several requests.
# The cluster treats a request with `MAX_WAIT_MS` as an election's standby, and never reports it as
# stalled (see `node/stalls.py`). All other requests therefore use a shorter wait.
_MAX_ORDINARY_WAIT_MS = 23 * 3_600_000
WATCH_WAIT_MS = 30_000
# A proxy may pass probes to another node, so only an overdue poll reveals a frozen one.
PROXY_WATCH_WAIT_MS = 2_000
RELEASE_TIMEOUT_S = 5.0
RETRY_PAUSE_S = 0.5  # The pause after an error that a retry is unlikely to fix.
MAX_LISTED_LOCKS = 500  # This keeps an acquire below 1 MiB, even with the longest names.
REPLY_RETENTION_S = 300.0  # Half the time for which the cluster remembers a request ID.
# A release can expect 409 (lock not held) and 422 (request ID reused).
_RELEASED_STATUSES = (200, 409, 422)

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Holder:
    """A client that holds a lock.

    Attributes:
        client_id: The holder's ID.
        fencing_token: The token of its grant.
        value: The value that the holder attached, such as its address, or None.
        lock_type: `"exclusive"`, `"shared"` or `"semaphore"`.
    """

    client_id: str
    fencing_token: int
    value: str | None = None
    lock_type: str = "exclusive"


@dataclass(slots=True)
class Holding:
    """The fencing tokens of the locks that stay held while a caller waits, by lock name.

    Attributes:
        own: The caller's own locks.
        inherited: The locks of its parent tasks, which are assumed to wait for the caller.
    """

    own: dict[str, int]
    inherited: dict[str, int]


class Acquisition:
    """One attempt to get locks, and what it may have left on the cluster.

    Attributes:
        client_id: The ID under which the locks are requested.
        holds_other_locks: Whether the caller holds a lock while it waits for these.
        holding: Those locks. With None, the cluster assumes that they are all of the client's.
        find_holding: A function that returns `holding`, if there are too many locks to list them
            for every request. The first request then does not wait, so it needs no list.
        sent_s: When the latest acquire request was created.
        request: The number of that request. It stays open for as long as the client may withdraw
            the request, because the cluster needs the cached reply for that.
        request_body: The acquire request, for as long as it may have granted locks.
        rejection: The response to that request, if it was an error.
        lease: The grant, once it has arrived.
        check_canceled: A function that raises if the attempt must stop, or None if its task is
            canceled instead. A request with such a function wakes several times per second.
            Thousands of waiting tasks that did so would saturate the event loop.
    """

    holds_other_locks = False
    holding: Holding | None = None
    find_holding: Callable[[], Holding | None] | None = None
    sent_s = 0.0
    request: NumberedRequest | None = None
    request_body: dict[str, Any] | None = None
    rejection: Reply | None = None
    lease: Lease | None = None
    check_canceled: Callable[[], None] | None = None

    def __init__(self, spec: LockSpec, client_id: str) -> None:
        self.spec = spec
        self.client_id = client_id

    def prepare_wait(self) -> None:
        """Set `holding` if that was postponed, because the caller may have to wait."""
        if self.find_holding is not None:
            self.holding, self.find_holding = self.find_holding(), None

    def compete_as(self, client_id: str) -> None:
        """Switch to a separate ID, because another caller of this client uses the same lock."""
        self.prepare_wait()
        self.client_id = client_id
        if self.holding is not None:
            # That caller may be waiting for a parent task that does not wait for its children.
            self.holding.inherited.clear()

    async def confirm(self, protocol: LockProtocol, lease: Lease) -> None:
        """Renew a grant that has arrived late, before the caller gets it."""
        await protocol.confirm(lease)

    def close_request(self, status: int | None = None) -> None:
        """Let the cluster forget the latest acquire request."""
        if self.request is not None:
            self.request.close(status)


class LockProtocol:
    """The lock operations on one `Cluster`.

    Args:
        cluster: The nodes to use.
        timeout_s: How long to keep retrying a request while no node can serve it.
    """

    def __init__(self, cluster: Cluster, timeout_s: float) -> None:
        self.cluster = cluster
        self._timeout_s = timeout_s
        self._now = cluster.transport.now
        self._numbering = RequestNumbering()
        self._close_count = 0  # How often `end_observers` was called.

    # Acquiring

    async def acquire(self, acquisition: Acquisition, wait_ms: int | None) -> Lease:
        """Acquire locks, and wait for up to `wait_ms`, or without a limit if that is None.

        If this method fails or is interrupted, the caller must pass the acquisition to `clean_up`.
        """
        if wait_ms is None and not self.cluster.has_responded:
            # Report a wrong URL after the usual timeout, instead of retrying it forever.
            await self.cluster.get(
                "/status", {}, timeout_s=self._timeout_s, check_canceled=acquisition.check_canceled
            )
        deadline_s = math.inf if wait_ms is None else self._now() + wait_ms / 1000
        remaining_ms = math.inf if wait_ms is None else wait_ms
        limit_ms = MAX_WAIT_MS if acquisition.spec.options.is_standby else _MAX_ORDINARY_WAIT_MS
        while True:
            try:
                reply = await self._send_acquire(acquisition, int(min(remaining_ms, limit_ms)))
            except WaitElapsedError:
                if remaining_ms <= limit_ms:
                    names = ", ".join(acquisition.spec.names)
                    raise LockTimeout(f"timed out waiting for {names}") from None
                await self.clean_up(acquisition)
                remaining_ms = max(1, (deadline_s - self._now()) * 1000)
                continue
            if reply.status == 200:
                return await self._begin_lease(acquisition, reply)
            acquisition.rejection = reply
            acquisition.close_request(reply.status)
            status = reply.body.get("status")
            if status == "held" and wait_ms != 0 and acquisition.find_holding is not None:
                acquisition.prepare_wait()
            elif status == "deadlock" and not acquisition.holds_other_locks:
                # The leader ignores `holding` if the client ID holds a requested lock, as after a
                # restart with the same ID, and then treats all its callers as one. This caller
                # holds no locks, so the cycle is not a deadlock. Retry once under a separate ID.
                acquisition.client_id = derive_client_id(acquisition.client_id)
                acquisition.holds_other_locks = True
            elif status != "timeout" or remaining_ms <= limit_ms:
                raise_for_response(reply.status, reply.body, definite=reply.definite)
            # Do not let the remaining wait drop to 0, which would turn LockTimeout into LockHeld.
            remaining_ms = max(1, (deadline_s - self._now()) * 1000)

    async def _send_acquire(self, acquisition: Acquisition, wait_ms: int) -> Reply:
        acquisition.request_body = acquisition.rejection = None
        acquisition.request = self._numbering.open()
        body = {
            **acquisition.spec.fields,
            "client_id": acquisition.client_id,
            "request_id": acquisition.request.key,
            "wait_ms": wait_ms if acquisition.find_holding is None else 0,
        }
        if wait_ms and (holding := acquisition.holding) is not None:
            body["holding"] = holding.inherited | holding.own

        def on_send() -> None:
            acquisition.request_body = body  # Until now, there was nothing to clean up.

        acquisition.sent_s = self._now()
        try:
            return await self.cluster.post(
                "/acquire",
                body,
                wait_s=wait_ms / 1000,
                timeout_s=self._timeout_s,
                check_canceled=acquisition.check_canceled,
                on_send=on_send,
            )
        except Unavailable as error:
            if error.definite:
                acquisition.request_body = None
            raise

    async def _begin_lease(self, acquisition: Acquisition, reply: Reply) -> Lease:
        """Create the lease for a grant.

        The lease started at some point between the request and the response, so the client counts
        it from the request. After a long wait, that would leave little or no time, so the lease is
        renewed first.
        """
        clock = self._now
        lease = Lease(acquisition.client_id, reply.body, acquisition.spec.options.ttl_ms, clock)
        acquisition.lease = lease
        acquisition.close_request()
        remaining_ms = reply.body["expires_in_ms"]
        remaining_s = math.inf if remaining_ms is None else remaining_ms / 1000
        if clock() - reply.sent_s < remaining_s / 2:
            lease.extend(reply.sent_s, remaining_s)
        else:
            await acquisition.confirm(self, lease)
        if lease.lost:
            raise lease_lost(acquisition.spec.names)
        return lease

    # Renewing

    async def confirm(self, lease: Lease) -> None:
        """Renew a lease whose start is unknown, or mark it as lost."""
        try:
            await self.renew([lease], timeout_s=min(lease.duration_s, self._timeout_s))
        except LockError as error:
            log.warning("keepalive failed: %s", error)
            lease.mark_lost()

    async def renew(self, leases: Sequence[Lease], *, timeout_s: float) -> None:
        """Renew leases that have the same owner, and mark those that were lost.

        The request lists the fencing tokens. The response therefore concerns exactly these holds,
        regardless of what else the client acquired or lost, or how long it was suspended.
        """
        tokens = {name: token for lease in leases for name, token in lease.tokens.items()}
        body = {"client_id": leases[0].owner, "fencing_tokens": tokens}
        reply = await self.cluster.post("/keepalive", body, timeout_s=timeout_s)
        if reply.status not in (200, 409):
            raise_for_response(reply.status, reply.body, definite=reply.definite)
        lost_names = set(reply.body.get("lost", ()))
        for lease in leases:
            if lost_names.intersection(lease.tokens):
                lease.mark_lost()
            else:
                lease.extend(reply.sent_s, lease.duration_s)

    # Releasing

    async def release(self, lease: Lease, *, keep_trying: bool = True) -> None:
        """Release a grant, and mark it as lost if the cluster had already released it.

        Raises:
            Unavailable: `keep_trying` is false, and no node responded within `RELEASE_TIMEOUT_S`.
        """
        # The background thread may take over from a caller, and each finds the locks gone that the
        # other has released. Only the last one to finish knows whether a lock was lost.
        lease.open_releases += 1
        count = await self._release_tokens(lease, keep_trying=keep_trying)
        lease.released_count += count
        lease.open_releases -= 1
        if not lease.open_releases and lease.released_count < len(lease.tokens):
            lease.mark_not_held()

    async def clean_up(self, acquisition: Acquisition) -> None:
        """Release whatever a failed or abandoned acquisition holds or may still be granted."""
        names, body = acquisition.spec.names, acquisition.request_body
        if acquisition.lease is not None:
            await self.release(acquisition.lease)
        elif body is not None and acquisition.rejection is not None:
            await self._release_remaining(names, body["client_id"], acquisition.rejection)
        elif body is not None:
            await self._withdraw(acquisition, body)
        acquisition.close_request()

    @staticmethod
    def needs_clean_up(acquisition: Acquisition) -> bool:
        """Return whether `clean_up` would send a request."""
        rejection = acquisition.rejection
        if rejection is not None:
            return rejection.body.get("status") == "lost"
        return acquisition.request_body is not None

    async def _release_tokens(self, lease: Lease, *, keep_trying: bool) -> int:
        """Release the locks of a grant, and return how many of them were still held.

        Each release includes its fencing token, so a delayed release cannot affect a later grant of
        the same lock.
        """
        held_count, unreleased_names = 0, []
        for name, token in lease.tokens.items():
            reply = await self._release(
                lease.owner, name, keep_trying=keep_trying, fencing_token=token
            )
            held_count += reply.status != 409
            if reply.status not in _RELEASED_STATUSES:
                unreleased_names.append(name)
                lease.release_error = release_refused(
                    unreleased_names, reply.status, reply.body, definite=reply.definite
                )
        return held_count

    async def _release_remaining(
        self, names: tuple[str, ...], owner: str, rejection: Reply
    ) -> None:
        """Release the rest of a multi-lock grant if part of it was lost before it was delivered."""
        if rejection.body.get("status") == "lost":
            for name in sorted(set(names).difference(rejection.body.get("lost", ()))):
                await self._release(owner, name)

    async def _withdraw(self, acquisition: Acquisition, acquire_body: dict[str, Any]) -> None:
        """Undo an acquire whose outcome is unknown.

        One log entry ends the wait, releases the grant or consumes the request ID, so the acquire
        and the withdrawal may arrive in either order.
        """
        names, owner = acquisition.spec.names, acquire_body["client_id"]
        body = {"client_id": owner, "request_id": acquire_body["request_id"]}
        reply = await self._post_until_decided("/withdraw", body, names[0])
        if reply.status != 200:
            log.warning("could not release %s: %s", names[0], reply.body.get("error"))
        elif not reply.body["found"] and self._now() - acquisition.sent_s > REPLY_RETENTION_S:
            for name in names:  # The cluster may have granted the request, and forgotten its ID.
                await self._release(owner, name)

    async def _release(
        self, owner: str, name: str, *, keep_trying: bool = True, **fields: object
    ) -> Reply:
        """Release a lock. With `keep_trying`, retry for as long as the outcome is unknown."""
        request = self._numbering.open()
        body = {"lock_name": name, "client_id": owner, "request_id": request.key, **fields}
        reply = await self._post_until_decided("/release", body, name, keep_trying=keep_trying)
        request.close(reply.status)
        if reply.status not in _RELEASED_STATUSES:
            log.warning("could not release %s: %s", name, reply.body.get("error"))
        return reply

    async def _post_until_decided(
        self, path: str, body: Mapping[str, Any], name: str, *, keep_trying: bool = True
    ) -> Reply:
        """Send a request that frees the lock `name`. See `_release` for `keep_trying`."""
        while True:
            next_attempt_s = self._now() + RETRY_PAUSE_S
            try:
                return await self.cluster.post(path, body, timeout_s=RELEASE_TIMEOUT_S)
            except Unavailable as error:
                if not keep_trying:
                    raise
                log.warning("could not release %s, retrying: %s", name, error)
                # Some failures are immediate, such as a wrong CA or a long `Retry-After`.
                if (pause_s := next_attempt_s - self._now()) > 0:
                    await self.cluster.sleep(pause_s)

    # Watching

    async def holders(self, name: str) -> list[Holder]:
        """Return the current holders of a lock."""
        return _holders_in(await self._read_lock(check_name(name)))

    async def is_locked(self, name: str) -> bool:
        """Return whether a lock has a holder, or a minimum hold time keeps it unavailable."""
        path = f"/locks/{quote(name, safe='')}"
        reply = await self.cluster.get(path, {}, timeout_s=self._timeout_s)
        if reply.status != 200:
            raise_for_response(reply.status, reply.body)
        return bool(reply.body["holders"])

    async def leader(self, name: str) -> Holder | None:
        """Return the holder of a lock, or the earliest one if there are several."""
        return _earliest(await self.holders(name))

    async def observe(self, name: str) -> AsyncGenerator[Holder | None]:
        """Yield the result of `leader` now and after each change, until `end_observers`."""
        name, close_count = check_name(name), self._close_count

        def check_closed() -> None:
            if self._close_count != close_count:
                raise _ObserverEndedError

        with suppress(_ObserverEndedError):
            view = await self._read_lock(name, check_canceled=check_closed)
            leader = _earliest(_holders_in(view))
            yield leader
            while True:
                view = await self._read_lock(name, view["version"], check_closed)
                check_closed()
                if (current := _earliest(_holders_in(view))) != leader:
                    leader = current
                    yield leader

    def end_observers(self) -> None:
        """End all iterators of `observe`. Any thread may call this."""
        self._close_count += 1

    async def wait_until_released(self, name: str, fencing_token: int) -> None:
        """Wait until the hold with this token no longer exists."""
        view = await self._read_lock(name)
        while view.get("truncated") or any(
            holder.fencing_token == fencing_token for holder in _holders_in(view)
        ):
            view = await self._read_lock(name, view["version"])

    async def _read_lock(
        self,
        name: str,
        version: str | None = None,
        check_canceled: Callable[[], None] | None = None,
    ) -> dict[str, Any]:
        """Return a lock's state. If `version` is given, first wait some time for a change."""
        poll_ms = PROXY_WATCH_WAIT_MS if self.cluster.nodes.preferred.is_proxy else WATCH_WAIT_MS
        wait_ms = None if version is None else poll_ms
        try:
            reply = await self.cluster.get(
                "/watch",
                {"lock_name": name, "version": version, "wait_ms": wait_ms},
                timeout_s=self._timeout_s,
                wait_s=(wait_ms or 0) / 1000,
                check_canceled=check_canceled,
            )
        except WaitElapsedError:
            return await self._read_lock(name, check_canceled=check_canceled)
        if reply.status != 200:
            raise_for_response(reply.status, reply.body)
        return reply.body


class _ObserverEndedError(Exception):
    """The client was closed while `observe` was waiting."""


def _holders_in(view: Mapping[str, Any]) -> list[Holder]:
    return [
        Holder(row["client_id"], row["fencing_token"], row.get("value"), row["lock_type"])
        for row in view["holders"]
    ]


def _earliest(holders: Sequence[Holder]) -> Holder | None:
    return min(holders, key=lambda holder: holder.fencing_token, default=None)
