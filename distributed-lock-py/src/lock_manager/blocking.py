"""A synchronous client with the same names, arguments and errors as `lock_manager.client`.

Example:
    from lock_manager.blocking import LockClient

    client = LockClient("127.0.0.1:8000,127.0.0.1:8001")
    with client.lock("jobs", ttl=5) as held:
        write(token=held.fencing_token)

The client can be used from any thread or greenlet, and from `atexit` handlers. In a forked child,
it acts as a separate client.

Synchronous code cannot be canceled. When a lock is lost, `held.lost` becomes true immediately, but
`LeaseLost` is raised only at the end of the block. Check `held.lost` before an important write, and
have the protected resource check the fencing token.

In FastAPI, prefer the asyncio client in `async def` dependencies and generators. The blocking
client is correct in `def` dependencies and streaming responses, with these limits:

* The endpoint and the body of a streaming response are other callers than a `def` dependency, so
  they cannot reenter its lock. Yield the handle from the dependency, or pass the same `owner=`.
* Each step of a streaming response is another caller too. If a generator reenters its lock in a
  later step, decorate it with the lock or pass `owner=`.
* Each waiting request occupies one of FastAPI's 40 threads. If they all wait, the holder has no
  thread on which to continue until a wait times out, as with a `threading.Lock`. Do not use an
  unlimited wait there.
* If a client disconnects from a streaming response, FastAPI drops the generator without closing it.
  Its lock then stays held until the garbage collector runs, so take the lock in a dependency.
"""

from collections.abc import Generator, Hashable
from contextlib import suppress
from types import TracebackType
from typing import Self

from lock_manager import client
from lock_manager.client import (
    AmbiguousHold,
    DeadlockDetected,
    Holder,
    InvalidArgument,
    LeaseLost,
    LockError,
    LockHeld,
    LockTimeout,
    Misconfigured,
    NestedLock,
    Refused,
    Unavailable,
    Untrusted,
    WrongService,
)
from lock_manager.client.base import BaseClient, SpecSource
from lock_manager.client.blocking_locks import Lock, LockHandle
from lock_manager.client.blocking_session import BlockingSession
from lock_manager.client.identity import derive_client_id
from lock_manager.client.ownership import Caller
from lock_manager.client.protocol import RELEASE_TIMEOUT_S
from lock_manager.vendor.nodekit.client.runtime import forking
from lock_manager.vendor.nodekit.client.runtime.blocking import Blocking, iterate_inline
from lock_manager.vendor.nodekit.client.settings import SharedUrls
from lock_manager.vendor.nodekit.client.transport.socket_transport import run_inline

__all__ = [
    "AmbiguousHold",
    "DeadlockDetected",
    "Holder",
    "InvalidArgument",
    "LeaseLost",
    "Lock",
    "LockClient",
    "LockError",
    "LockHandle",
    "LockHeld",
    "LockTimeout",
    "Misconfigured",
    "NestedLock",
    "Refused",
    "Unavailable",
    "Untrusted",
    "WrongService",
]


class LockClient(BaseClient[Lock], Blocking[client.LockClient]):
    """A synchronous client for a lock manager cluster.

    Create one client and share it across the application. A `with` block around it is optional,
    because the client releases its locks at interpreter exit, after all `atexit` handlers. Leaving
    such a block releases only the locks that the same caller took with `acquire` inside it, so it
    never disturbs another thread or job.

    `inner` returns an asyncio client for the same cluster, which has its own ID.
    """

    # An exit handler may wait for work that a lock protects, as those of `multiprocessing` and of
    # the queue's client do.
    _closes_last = True

    def holders(self, name: str) -> list[Holder]:
        """Read the holders of a lock. The result reflects every grant and release before the call.

        Args:
            name: The name of the lock.

        Returns:
            The holders, or an empty list if the lock is free.

        Raises:
            Unavailable: No node responded in time.
        """
        return run_inline(self._get_session().protocol.holders(name))

    def leader(self, name: str) -> Holder | None:
        """Read the current leader of an election.

        Args:
            name: The name that the candidates passed to `campaign`.

        Returns:
            The leader, with the value that it passed to `campaign`, or None if there is no leader.

        Raises:
            Unavailable: No node responded in time.
        """
        return run_inline(self._get_session().protocol.leader(name))

    def observe(self, name: str) -> Generator[Holder | None]:
        """Follow the leader of an election, also across failures of the cluster's nodes.

        A leader that came and went between two steps is skipped, but the latest state is always
        reported.

        Args:
            name: The name that the candidates passed to `campaign`.

        Returns:
            An iterator that ends only when `close` is called. It yields the result of `leader` now,
            and again after each change. It raises `Unavailable` if no node responds in time.
        """
        return iterate_inline(self._get_session().protocol.observe(name))

    def close(self, within_s: float | None = None) -> None:
        """Release all locks, including those of other threads, and disconnect.

        The handles of these locks report them as lost. Threads that are waiting for a lock get a
        `RuntimeError`, and the iterators of `observe` end. The client reconnects if it is used
        again.

        If no node responds, the client logs the locks that are still held. A lock without a lease
        must then be released with `lock-manager release`.

        Args:
            within_s: How long to wait for the releases, in seconds. The default and maximum is 5.
        """
        forking.check()
        timeout_s = RELEASE_TIMEOUT_S if within_s is None else min(within_s, RELEASE_TIMEOUT_S)
        for session in list(self._sessions.values()):
            session.protocol.end_observers()
            session.close(timeout_s, lambda _: True)
        super().close(within_s)

    def __enter__(self) -> Self:
        forking.check()
        self._open_blocks.append(Caller(None))
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Release what this caller has acquired without a `with` block. Other holds continue."""
        forking.check()
        caller = Caller(None)
        start = self._end_block(caller)
        if not self._open_blocks:
            for session in list(self._sessions.values()):
                holds = session.holds.owned_by(caller)
                claims = {hold.claim for hold in holds if hold.owner.number > start}
                claims -= {hold.claim for hold in holds if hold.is_block or hold.claim.is_block}
                session.close(RELEASE_TIMEOUT_S, claims.__contains__)

    def _end_block(self, caller: Caller) -> int:
        """Remove the caller's latest block, or else any latest one. Return its `Caller.number`."""
        while entries := list(self._open_blocks):
            own_entries = [entry for entry in entries if entry.worker is caller.worker]
            entry = (own_entries or entries)[-1]
            with suppress(ValueError):  # Another thread has just removed that block.
                self._open_blocks.remove(entry)
                return entry.number
        return -1  # A forked child also exits the blocks that its parent entered.

    def _create_lock(self, source: SpecSource, owner: Hashable) -> Lock:
        return Lock(self._get_session, self._create_async_lock, source, owner)

    def _create_async_lock(self, source: SpecSource, owner: Hashable) -> client.Lock:
        return client.Lock(lambda: self.inner()._get_session(), source, owner)

    def _create_async_client(self) -> client.LockClient:
        client_id = derive_client_id(self.client_id)
        return client.LockClient(
            SharedUrls(self._settings), client_id=client_id, timeout=self._timeout_s
        )

    def _reset(self) -> None:
        Blocking.__init__(self, self._create_async_client)
        self._open_blocks: list[Caller] = []  # The caller of each `__enter__`.
        # A dict with at most one session, because `setdefault` is atomic without a lock.
        self._sessions: dict[None, BlockingSession] = {}

    def _detach_after_fork(self) -> None:
        for session in self._sessions.values():
            session.detach_after_fork()
        self._reset()

    def _get_session(self) -> BlockingSession:
        forking.check()
        return self._sessions.get(None) or self._sessions.setdefault(
            None,
            BlockingSession(self._settings, client_id=self.client_id, timeout_s=self._timeout_s),
        )
