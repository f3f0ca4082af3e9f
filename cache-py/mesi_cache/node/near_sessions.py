"""The I/O side of the lender: it admits the clients' near caches and passes on their messages.

A restarted node waits for one client lease, because clients may still hold copies. The node stores
`has_lent` before its first session and clears it at a clean shutdown, so clusters without near
caches do not wait. A node whose directory was replaced always waits.

One case escapes that wait. If a node restarts within 0.8 s from a directory without `has_lent`, and
no member detects the replacement, a client that is cut off can serve its old copies for the rest of
that time.
"""

import asyncio
import hashlib
import logging
from collections.abc import Callable
from functools import partial

from aiohttp import web

from mesi_cache.clock import now_ms
from mesi_cache.core.machine import Machine
from mesi_cache.core.near_messages import MAX_LEASE_MS, PROTOCOL, Keepalive, ToLender
from mesi_cache.node.executor import STOPPING, StepExecutor
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.transport.near_connection import NearConnection
from mesi_cache.vendor.nodekit.http.errors import ApiError
from mesi_cache.vendor.nodekit.http.routes import ON_TOKENS_RELOADED, REAUTHORIZE

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.005
WARNING_INTERVAL_MS = 60_000


class NearSessions:
    """The sessions of one node. `rejection_reason` returns why it serves no client, or None."""

    def __init__(
        self,
        machine: Machine,
        memory: MainMemory,
        executor: StepExecutor,
        rejection_reason: Callable[[], str | None],
    ) -> None:
        self._machine = machine
        self._lender = machine.lender
        self._memory = memory
        self._executor = executor
        self._rejection_reason = rejection_reason
        self._is_stopping = False
        self._warn_at_ms = 0.0
        # The latest attempt to record that this node lends. A disconnect must not cancel it.
        self._recording: asyncio.Task[bool] | None = None
        if memory.epoch_file.has_lent:
            self._lender.earlier_leases_until_ms = now_ms() + MAX_LEASE_MS

    async def accept(self, request: web.BaseRequest) -> web.StreamResponse:
        """Handle `GET /near`, and serve the session until its connection closes."""
        if request.headers.get("Upgrade") != PROTOCOL:
            raise ApiError(426, f"Upgrade: {PROTOCOL} required", headers={"Upgrade": PROTOCOL})
        if request.query.get("home") != self._machine.settings.me:
            raise ApiError(421, "Not the requested home")
        account = _account(request)
        self._check_admission(request, account)
        if not self._memory.epoch_file.has_lent:
            if self._recording is None or self._recording.done():
                self._recording = asyncio.create_task(self._memory.epoch_file.record_lending(True))
            if not await asyncio.shield(self._recording):
                raise ApiError(503, "Unavailable", definite=True, reason="Cannot write to the disk")
            self._check_admission(request, account)
        connection = NearConnection(request)
        session_id = self._lender.open(account, now_ms())
        self._executor.near_connections[session_id] = connection
        self._executor.schedule_tick()
        request[ON_TOKENS_RELOADED] = lambda: self._dismiss_if_revoked(request, session_id)
        try:
            await connection.serve(partial(self._on_messages, session_id))
        finally:
            # A proxy may have closed the connection, so the client's lease must still run out.
            del self._executor.near_connections[session_id]
            connection.close()
        return web.Response()

    def _check_admission(self, request: web.BaseRequest, account: str) -> None:
        request[REAUTHORIZE]()
        at_ms = now_ms()
        reason = STOPPING if self._is_stopping else self._rejection_reason()
        if reason or not self._machine.can_serve_as_home(at_ms):
            reason = reason or "This node is not serving its keys at the moment"
            raise ApiError(503, "Unavailable", definite=True, reason=reason)
        if reason := self._lender.refusal(account, at_ms):
            if at_ms >= self._warn_at_ms:
                self._warn_at_ms = at_ms + WARNING_INTERVAL_MS
                log.warning("not lending copies to %s: %s", request.remote, reason)
            raise ApiError(429, "No copies available", reason=reason)

    def _dismiss_if_revoked(self, request: web.BaseRequest, session_id: int) -> None:
        try:
            request[REAUTHORIZE]()
        except ApiError:
            self._executor.run(self._lender.dismiss, session_id)

    def _on_messages(self, session_id: int, messages: list[ToLender]) -> None:
        for message in messages:
            if isinstance(message, Keepalive):
                self._on_keepalive(session_id, message)
        self._executor.run(self._machine.receive_from_client, session_id, messages)

    def _on_keepalive(self, session_id: int, keepalive: Keepalive) -> None:
        if self._rejection_reason():
            self._executor.run(self._lender.dismiss, session_id)
        elif self._memory.unsaved.usage is not None:
            for key in keepalive.used_keys:  # Eviction would otherwise consider these keys unused.
                self._memory.unsaved.record_use(key)

    async def stop(self) -> None:
        """Dismiss all clients, and wait at most one lease until their copies are gone."""
        self._is_stopping = True
        if self._lender.sessions:
            self._executor.run(self._lender.dismiss_all)
        while self._lender.sessions and not self._executor.is_halted:  # noqa: ASYNC110 - at most 0.8 s
            await asyncio.sleep(POLL_INTERVAL_S)


def _account(request: web.BaseRequest) -> str:
    """Return the name under which a client's delays are counted. It does not reveal the token."""
    token = request.headers.get("Authorization", "").partition(" ")[2].strip()
    return f"{request.remote} {hashlib.sha256(token.encode(errors='replace')).hexdigest()}"
