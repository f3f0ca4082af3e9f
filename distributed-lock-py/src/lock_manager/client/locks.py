"""Locks as a program holds them: for the length of a block, kept alive, and lost out loud."""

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

from lock_manager.client.background import Background, close_copied_sockets
from lock_manager.client.errors import LeaseLost
from lock_manager.client.session import RELEASE_PERSIST_S, Claim, Lease, Session, another


class Held:
    """A lock (or several) that this client holds; see `LockClient.lock`."""

    def __init__(self, names: tuple[str, ...], token: int, ttl_ms: int | None) -> None:
        self.names = names
        self.fencing_token = token
        self.ttl_ms = ttl_ms
        # The client's; one that a program's test has made has none, and is never lost.
        self._lease: Lease | None = None
        self._told: asyncio.Future[None] | None = None

    @property
    def lost(self) -> bool:
        """Whether somebody else may have it by now. True to the moment, also in code that never
        lets the event loop run."""
        return self._lease is not None and self._lease.lost

    async def wait_lost(self) -> None:
        """Return when it is lost (for whoever prefers a signal to a cancelled body)."""
        await asyncio.wait((self._told or asyncio.Future(),))


class _Body:
    """The code inside a block, which is cancelled when the lock is lost."""

    def __init__(self, session: Session, claim: Claim) -> None:
        self.session = session
        self.claim = claim
        self.runs = True
        self._task = asyncio.current_task()
        self._outer_cancels = self._task.cancelling() if self._task is not None else 0
        self._cancelled = False
        claim.lost.add_done_callback(self._cancel)

    def _cancel(self, _: asyncio.Future[None]) -> None:
        if self.runs and self._task is not None:
            self._cancelled = True
            self._task.cancel()

    def leave(self) -> bool:
        """Whether it was cancelled for its loss, and by nobody else."""
        self.runs = False
        if not self._cancelled or self._task is None:
            return False
        self._cancelled = False
        return self._task.uncancel() <= self._outer_cancels


_around: ContextVar[tuple[_Body, ...]] = ContextVar("blocks", default=())
"""Those that the running code is in, or that a task around it is in."""


class LockClient:
    """One client of the cluster at `urls` (some nodes' HTTP addresses; the others are learned).

    `client_id`: default a random one. `persist_s`: how long a request is tried while no node can
    answer it. `ssl`: for https. `token`: what nodes that ask for one are shown. Use it by `async
    with`; any event loop of the process may, also one after the other or several at once.

    A copy of a client (a forked process has one, and a pickle is one) is another client with an id
    of its own, and holds nothing.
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
            raise ValueError("at least one URL is needed")
        for url in self._urls:
            if not url.startswith(("http://", "https://")):
                raise ValueError(f"not the URL of a node: {url!r}; expected http://host:port")
        self.client_id = client_id or f"py-{secrets.token_hex(8)}"
        self._persist_s = persist_s
        self._ssl = ssl
        if token is not None and not (token.isascii() and token.isprintable() and token.strip()):
            raise ValueError("the token is empty, or holds characters that no token has")
        self._token = token
        self._be_closed()
        _clients.add(self)

    def _be_closed(self) -> None:
        self._opening = threading.Lock()
        self._users = 0
        self._opens_when_used = False  # it was open when this process was forked
        self._session: Session | None = None
        self._closed: Session | None = None  # the one before, which may still be giving back

    def _forget(self) -> None:
        """In a forked process."""
        if self._session is not None:
            self._session.forget()
            _inherited.append(self._session)
        was_open = self._session is not None or self._opens_when_used
        self._be_closed()
        self._opens_when_used = was_open
        self._be_another()

    def _be_another(self) -> None:
        """Nothing that is under way for the client of before can concern this one."""
        self.client_id = another(self.client_id)

    def __reduce__(self) -> tuple[Callable[..., LockClient], tuple[object, ...]]:
        return _copied, (self._urls, self.client_id, self._persist_s, self._ssl, self._token)

    async def __aenter__(self) -> Self:
        with self._opening:
            self._open()
        return self

    def _open(self) -> None:
        if self._session is None:
            if self._closed is not None and self._closed.unsettled:
                self._be_another()
            self._session = Session(
                Background(),
                self._urls,
                client_id=self.client_id,
                persist_s=self._persist_s,
                ssl=self._ssl,
                token=self._token,
            )
        self._users += 1
        self._opens_when_used = False

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        with self._opening:
            self._users = max(0, self._users - 1)  # a forked process leaves its parent's block
            self._opens_when_used = False
            if self._users or self._session is None:
                return
            session = self._closed = self._session
            self._session = None
        await session.close()

    # --- locks --------------------------------------------------------------------------------

    def lock(
        self,
        name: str,
        *,
        lock_type: str = "exclusive",
        permits: int | None = None,
        limit: int | None = None,
        wait_ms: int = 10_000,
        ttl_ms: int | None = 10_000,
    ) -> AbstractAsyncContextManager[Held]:
        """Hold one lock for the length of the block.

        `ttl_ms` None: no lease; it stays held if this process dies. Raises LockHeld, LockTimeout,
        DeadlockDetected, Refused, Unavailable; LeaseLost out of the block; RuntimeError if the
        client is not open.
        """
        ask: dict[str, Any] = {"lock_name": name, "lock_type": lock_type}
        ask |= {k: v for k, v in (("permits", permits), ("limit", limit)) if v is not None}
        return self._holding([ask], ask, wait_ms, ttl_ms)

    def locks(
        self,
        asks: Sequence[str | Mapping[str, Any]],
        *,
        wait_ms: int = 10_000,
        ttl_ms: int | None = 10_000,
    ) -> AbstractAsyncContextManager[Held]:
        """Hold several locks, all or none. An ask is a name (exclusive) or
        `{"lock_name": …, "lock_type": …}`."""
        wanted = [{"lock_name": ask} if isinstance(ask, str) else dict(ask) for ask in asks]
        return self._holding(wanted, {"locks": wanted}, wait_ms, ttl_ms)

    @asynccontextmanager
    async def _holding(
        self, wanted: list[dict[str, Any]], ask: dict[str, Any], wait_ms: int, ttl_ms: int | None
    ) -> AsyncIterator[Held]:
        if self._session is None:
            with self._opening:
                if self._opens_when_used:
                    self._open()
        session = self._session
        if session is None:
            raise RuntimeError("this LockClient is not open: use the client by `async with`")
        around = [body for body in _around.get() if body.runs]
        actors = [body.claim.actor for body in around if body.session is session]
        # As the cluster will read them: a UUID and its text are one lock.
        names = tuple(sorted([msgspec.to_builtins(one["lock_name"]) for one in wanted]))
        claim = Claim(
            names,
            ask,
            wait_ms,
            ttl_ms,
            actor=actors[0] if actors else session.actor,
            shares=any(one.get("lock_type") in ("shared", "semaphore") for one in wanted),
            holds_more=bool(around),
            program=session.program(),
        )
        session.begin(claim)
        try:
            lease = await claim.granted
        except asyncio.CancelledError:
            if claim.granted.done() and not claim.granted.cancelled():
                claim.granted.exception()  # nobody asks for it any more
            await self._leave(session, claim)
            raise
        held, body = Held(names, lease.token, ttl_ms), _Body(session, claim)
        held._lease, held._told = lease, claim.lost
        _around.set((*around, body))
        try:
            if not held.lost:
                yield held
        except asyncio.CancelledError:
            if body.leave():
                raise LeaseLost(f"{', '.join(names)} lost") from None
            raise
        finally:
            body.leave()
            lost = held.lost
            lease.over = True
            if lost:
                session.end(claim)
            else:
                await self._leave(session, claim)
        if held.lost:  # the body did not notice, or did not care
            raise LeaseLost(f"{', '.join(names)} lost")

    @staticmethod
    async def _leave(session: Session, claim: Claim) -> None:
        """Until the cluster knows. What takes longer goes on without us."""
        session.end(claim)
        await claim.wait_settled(within_s=RELEASE_PERSIST_S)


_clients: weakref.WeakSet[LockClient] = weakref.WeakSet()
_inherited: list[Session] = []
"""In a forked process: what its parent had open. Its clean-up here would be of no use."""


def _copied(
    urls: Sequence[str], client_id: str, persist_s: float, ssl: Any, token: str | None
) -> LockClient:
    client = LockClient(urls, client_id=client_id, persist_s=persist_s, ssl=ssl, token=token)
    client._be_another()
    return client


def _in_forked_process() -> None:
    close_copied_sockets()
    for client in list(_clients):
        client._forget()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_in_forked_process)
