"""The public API of the asyncio client: `LockClient` and `LockHandle`."""

from __future__ import annotations

import asyncio
import os
import secrets
import ssl
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from contextvars import ContextVar
from types import TracebackType
from typing import Any, Self

import msgspec

from lock_manager.client.background import BackgroundLoop, close_inherited_sockets
from lock_manager.client.errors import LeaseLost
from lock_manager.client.session import RELEASE_TIMEOUT_S, Claim, Lease, Session, derive_client_id


class LockHandle:
    """A handle to one or more locks that the client holds.

    `LockClient.lock` and `LockClient.locks` yield a handle. Tests can also create one directly, in
    which case it is never lost.

    Args:
        names: The names of the locks.
        token: The fencing token.
        ttl_ms: The duration of the lease.

    Attributes:
        names: The names of the locks, in sorted order.
        fencing_token: The token to pass to the protected resource. Later grants have higher tokens.
        ttl_ms: The duration of the lease, or `None` if the locks do not expire.
    """

    def __init__(self, names: tuple[str, ...], token: int, ttl_ms: int | None) -> None:
        self.names = names
        self.fencing_token = token
        self.ttl_ms = ttl_ms
        # LockClient sets these after the grant.
        self._lease: Lease | None = None
        self._lost_future: asyncio.Future[None] | None = None

    @property
    def lost(self) -> bool:
        """Whether the lock has been lost, so that another client may hold it now.

        This reads the clock, so it is accurate even while the event loop is blocked.
        """
        return self._lease is not None and self._lease.lost

    async def wait_lost(self) -> None:
        """Wait until the lock is lost.

        Use this to react to a loss from outside the `async with` block, which is itself canceled.
        """
        await asyncio.wait((self._lost_future or asyncio.Future(),))


Held = LockHandle
"""The former name of `LockHandle`, kept for backward compatibility."""


class _Block:
    """A running `async with` block, whose task is canceled if the lock is lost.

    `claim` is the block's request for locks, which `session` carries out in the background.
    """

    def __init__(self, session: Session, claim: Claim) -> None:
        self.session = session
        self.claim = claim
        self.is_running = True
        self._task = asyncio.current_task()
        self._initial_cancel_count = self._task.cancelling() if self._task is not None else 0
        self._cancelled = False
        claim.lost.add_done_callback(self._cancel)

    def _cancel(self, _: asyncio.Future[None]) -> None:
        if self.is_running and self._task is not None:
            self._cancelled = True
            self._task.cancel()

    def exit(self) -> bool:
        """Mark the block as finished.

        Return true if the task was canceled because the lock was lost, and for no other reason.
        """
        self.is_running = False
        if not self._cancelled or self._task is None:
            return False
        self._cancelled = False
        return self._task.uncancel() <= self._initial_cancel_count


_enclosing_blocks: ContextVar[tuple[_Block, ...]] = ContextVar("blocks", default=())
"""The blocks that enclose the running code, including those of parent tasks."""


class LockClient:
    """An asyncio client for a lock manager cluster.

    Open the client with `async with`. It can be used from any event loop in the process, including
    several at once.

    A copy of a client, whether made by forking or by pickling, is a separate client. It has its own
    ID and holds no locks.

    Args:
        urls: The HTTP addresses of one or more nodes. The others are discovered automatically.
        client_id: The ID under which locks are held. The default is random. Two clients must never
            use the same ID.
        persist_s: How long to keep retrying a request while no node can serve it.
        ssl: The TLS context for `https` URLs. The default uses the system's trusted certificates.
        token: The bearer token, if the nodes require authentication.

    Attributes:
        client_id: The ID under which the cluster knows this client.

    Raises:
        ValueError: `urls` is empty or invalid, or `token` is not a valid token.
    """

    def __init__(
        self,
        urls: Sequence[str],
        *,
        client_id: str | None = None,
        persist_s: float = 30.0,
        ssl: ssl.SSLContext | None = None,
        token: str | None = None,
    ) -> None:
        self._urls = [url.rstrip("/") for url in ([urls] if isinstance(urls, str) else urls)]
        if not self._urls:
            raise ValueError("at least one URL is required")
        for url in self._urls:
            if not url.startswith(("http://", "https://")):
                raise ValueError(f"not the URL of a node: {url!r}; expected http://host:port")
        self.client_id = client_id or f"py-{secrets.token_hex(8)}"
        self._persist_s = persist_s
        self._ssl = ssl
        if token is not None and not (token.isascii() and token.isprintable() and token.strip()):
            raise ValueError("the token must be a non-empty string of printable ASCII characters")
        self._token = token
        self._reset()
        _clients.add(self)

    def _reset(self) -> None:
        self._open_lock = threading.Lock()
        self._open_count = 0
        self._reopen_on_use = False  # Set in a forked child if the client was open in the parent.
        self._session: Session | None = None
        # Closed, but it may still have requests in flight.
        self._previous_session: Session | None = None

    def _reset_after_fork(self) -> None:
        """Discard the parent's session in a forked child."""
        if self._session is not None:
            self._session.detach_after_fork()
            _inherited_sessions.append(self._session)
        was_open = self._session is not None or self._reopen_on_use
        self._reset()
        self._reopen_on_use = was_open
        self._change_id()

    def _change_id(self) -> None:
        """Switch to a new ID, so that in-flight requests with the old ID cannot interfere."""
        self.client_id = derive_client_id(self.client_id)

    def __reduce__(self) -> tuple[Callable[..., LockClient], tuple[object, ...]]:
        return _unpickle_client, (
            self._urls,
            self.client_id,
            self._persist_s,
            self._ssl,
            self._token,
        )

    async def __aenter__(self) -> Self:
        with self._open_lock:
            self._open()
        return self

    def _open(self) -> None:
        if self._session is None:
            if self._previous_session is not None and self._previous_session.unsettled:
                self._change_id()
            self._session = Session(
                BackgroundLoop(),
                self._urls,
                client_id=self.client_id,
                retry_timeout_s=self._persist_s,
                ssl=self._ssl,
                token=self._token,
            )
        self._open_count += 1
        self._reopen_on_use = False

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        with self._open_lock:
            # A forked child may exit a block that its parent entered.
            self._open_count = max(0, self._open_count - 1)
            self._reopen_on_use = False
            if self._open_count or self._session is None:
                return
            session = self._previous_session = self._session
            self._session = None
        await session.close()

    def lock(
        self,
        name: str,
        *,
        lock_type: str = "exclusive",
        permits: int | None = None,
        limit: int | None = None,
        wait_ms: int = 10_000,
        ttl_ms: int | None = 10_000,
    ) -> AbstractAsyncContextManager[LockHandle]:
        """Hold a lock for the duration of an `async with` block.

        The lease is renewed automatically. If the lock is lost anyway, the block is canceled and
        raises `LeaseLost`.

        Args:
            name: The name of the lock.
            lock_type: `"exclusive"`, `"shared"` or `"semaphore"`.
            permits: For a semaphore, the number of permits to take. The default is 1.
            limit: For a semaphore, its total number of permits.
            wait_ms: How long to wait for the lock. With 0, fail immediately if it is held.
            ttl_ms: The duration of the lease. With `None` there is no lease, so the lock stays held
                if this process dies.

        Returns:
            A context manager that yields a `LockHandle`.

        Raises:
            LockHeld: The lock is held and `wait_ms` is 0.
            LockTimeout: The lock did not become available within `wait_ms`.
            DeadlockDetected: Waiting would have caused a deadlock.
            LeaseLost: The lock was lost before the block ended.
            Refused: The server rejected the request.
            Unavailable: No node responded in time.
            RuntimeError: The client is not open.
        """
        fields: dict[str, Any] = {"lock_name": name, "lock_type": lock_type}
        fields |= {
            key: value
            for key, value in (("permits", permits), ("limit", limit))
            if value is not None
        }
        return self._hold([fields], fields, wait_ms, ttl_ms)

    def locks(
        self,
        asks: Sequence[str | Mapping[str, Any]],
        *,
        wait_ms: int = 10_000,
        ttl_ms: int | None = 10_000,
    ) -> AbstractAsyncContextManager[LockHandle]:
        """Hold several locks, acquired atomically, for the duration of an `async with` block.

        Args:
            asks: The locks to acquire. Each is either a name, for an exclusive lock, or a mapping
                with `lock_name` and optionally `lock_type`, `permits` and `limit`.
            wait_ms: How long to wait for the locks. With 0, fail immediately if any is held.
            ttl_ms: The duration of the lease, or `None` for no lease.

        Returns:
            A context manager that yields one `LockHandle` for all the locks.

        Raises:
            LockError: As described for `lock`.
            RuntimeError: The client is not open.
        """
        requests = [{"lock_name": item} if isinstance(item, str) else dict(item) for item in asks]
        return self._hold(requests, {"locks": requests}, wait_ms, ttl_ms)

    @asynccontextmanager
    async def _hold(
        self,
        requests: list[dict[str, Any]],
        fields: dict[str, Any],
        wait_ms: int,
        ttl_ms: int | None,
    ) -> AsyncIterator[LockHandle]:
        """Acquire the locks, run the caller's block, and release the locks.

        `requests` describes each lock. `fields` describes the same locks in the form that the body
        of `POST /acquire` expects.
        """
        if self._session is None:
            with self._open_lock:
                if self._reopen_on_use:
                    self._open()
        session = self._session
        if session is None:
            raise RuntimeError("this LockClient is not open: open it with `async with`")
        enclosing_blocks = [block for block in _enclosing_blocks.get() if block.is_running]
        # A nested block uses the client ID of the outermost block, so that the cluster can detect
        # deadlocks that involve both.
        identities = [
            block.claim.identity for block in enclosing_blocks if block.session is session
        ]
        # Normalize the names as JSON encoding will, so that a UUID and its string are one lock.
        names = tuple(sorted([msgspec.to_builtins(request["lock_name"]) for request in requests]))
        claim = Claim(
            names,
            fields,
            wait_ms,
            ttl_ms,
            identity=identities[0] if identities else session.identity,
            is_shareable=any(
                request.get("lock_type") in ("shared", "semaphore") for request in requests
            ),
            holds_other_locks=bool(enclosing_blocks),
            caller=session.caller_loop(),
        )
        session.begin(claim)
        try:
            lease = await claim.granted
        except asyncio.CancelledError:
            if claim.granted.done() and not claim.granted.cancelled():
                claim.granted.exception()  # Mark any exception as retrieved.
            await self._release(session, claim)
            raise
        handle, block = LockHandle(names, lease.token, ttl_ms), _Block(session, claim)
        handle._lease, handle._lost_future = lease, claim.lost
        _enclosing_blocks.set((*enclosing_blocks, block))
        try:
            if not handle.lost:
                yield handle
        except asyncio.CancelledError:
            if block.exit():
                raise LeaseLost(f"lost the lease on {', '.join(names)}") from None
            raise
        finally:
            block.exit()
            was_lost = handle.lost
            lease.block_ended = True
            if was_lost:
                session.end(claim)
            else:
                await self._release(session, claim)
        if handle.lost:  # The block finished without being canceled.
            raise LeaseLost(f"lost the lease on {', '.join(names)}")

    @staticmethod
    async def _release(session: Session, claim: Claim) -> None:
        """Release the locks of a claim, or abort its acquire, and wait for the result.

        After `RELEASE_TIMEOUT_S`, stop waiting and let the release continue in the background.
        """
        session.end(claim)
        await claim.wait_settled(timeout_s=RELEASE_TIMEOUT_S)


_clients: weakref.WeakSet[LockClient] = weakref.WeakSet()
_inherited_sessions: list[Session] = []
"""The sessions that a forked child inherited.

They stay referenced so that their finalizers do not run.
"""


def _unpickle_client(
    urls: Sequence[str], client_id: str, persist_s: float, ssl: Any, token: str | None
) -> LockClient:
    client = LockClient(urls, client_id=client_id, persist_s=persist_s, ssl=ssl, token=token)
    client._change_id()
    return client


def _after_fork_in_child() -> None:
    close_inherited_sockets()
    for client in list(_clients):
        client._reset_after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)
