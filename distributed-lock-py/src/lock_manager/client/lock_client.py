"""The asyncio `LockClient`."""

import asyncio
import threading
from collections.abc import AsyncGenerator, Hashable
from types import TracebackType
from typing import Self

from lock_manager.client.background import ClientThread
from lock_manager.client.base import BaseClient, SpecSource
from lock_manager.client.cluster import Cluster
from lock_manager.client.locks import Lock
from lock_manager.client.protocol import Holder, LockProtocol
from lock_manager.client.session import Session
from lock_manager.vendor.nodekit.client.runtime import forking
from lock_manager.vendor.nodekit.client.runtime.async_only import AsyncOnly
from lock_manager.vendor.nodekit.client.transport.asyncio_transport import AsyncioTransport


class LockClient(BaseClient[Lock], AsyncOnly):
    """An asyncio client for a lock manager cluster.

    Open the client with `async with`. It can be used from any event loop in the process, including
    several concurrently.

    In synchronous code, use `lock_manager.blocking` instead. `async_to_sync` and `asyncio.run`
    create a loop for each call, so each call needs a new connection. With TLS, that triples its CPU
    time.

    Each event loop has its own connections, and sends its own requests. If a task blocks its loop,
    the requests of the other tasks are delayed, but a free lock does not time out. A background
    thread sends their releases after half a second. It also renews the grants that they have not
    received yet, for up to 500 callers of a shared lock or a semaphore.

    A copy of a client, whether made by forking or by pickling, is a separate client. It has its own
    ID and holds no locks.
    """

    def _reset(self) -> None:
        self._open_lock = threading.Lock()
        self._open_count = 0
        self._reopen_on_use = False  # Set in a forked child if the client was open in the parent.
        self._session: Session | None = None
        # Closed, but it may still have requests in flight.
        self._previous_session: Session | None = None
        # Reads involve no lease, so they need no session.
        self._read_transport = AsyncioTransport(ClientThread.now)
        self._reads = LockProtocol(Cluster(self._settings, self._read_transport), self._timeout_s)

    async def __aenter__(self) -> Self:
        forking.check()
        with self._open_lock:
            self._open()
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._close(is_forced=False)

    async def close(self) -> None:
        """Release all locks and disconnect, even if other tasks are still using the client.

        The handles of these locks report them as lost, and the iterators of `observe` end.
        `async with` opens the client again.

        If no node responds, the client logs the locks that are still held. A lock without a lease
        must then be released with `lock-manager release`.
        """
        self._reads.end_observers()
        await self._close(is_forced=True)

    async def _close(self, *, is_forced: bool) -> None:
        """Leave one `async with` block or all of them, and close the session after the last."""
        forking.check()
        with self._open_lock:
            # A forked child may exit a block that its parent entered.
            self._open_count = 0 if is_forced else max(0, self._open_count - 1)
            self._reopen_on_use = False
            session = None if self._open_count else self._session
            if session is not None:
                self._previous_session, self._session = session, None
        if session is not None:
            try:
                await session.close()
            finally:
                await self._reads.cluster.close()

    async def holders(self, name: str) -> list[Holder]:
        """Read the holders of a lock. The result reflects every grant and release before the call.

        Args:
            name: The name of the lock.

        Returns:
            The holders, or an empty list if the lock is free.

        Raises:
            Unavailable: No node responded in time.
        """
        return await self._reads.holders(name)

    async def leader(self, name: str) -> Holder | None:
        """Read the current leader of an election.

        Args:
            name: The name that the candidates passed to `campaign`.

        Returns:
            The leader, with the value that it passed to `campaign`, or None if there is no leader.

        Raises:
            Unavailable: No node responded in time.
        """
        return await self._reads.leader(name)

    def observe(self, name: str) -> AsyncGenerator[Holder | None]:
        """Follow the leader of an election, also across failures of the cluster's nodes.

        A leader that came and went between two steps is skipped, but the latest state is always
        reported.

        Args:
            name: The name that the candidates passed to `campaign`.

        Returns:
            An iterator that ends only when `close` is called. It yields the result of `leader` now,
            and again after each change. It raises `Unavailable` if no node responds in time.
        """
        return self._reads.observe(name)

    async def _wait_until_released(self, name: str, fencing_token: int) -> None:
        """Wait until the cluster no longer has a hold. The `run` and `elect` commands use this."""
        await self._reads.wait_until_released(name, fencing_token)

    def _create_lock(self, source: SpecSource, owner: Hashable) -> Lock:
        return Lock(self._get_session, source, owner)

    def _detach_after_fork(self) -> None:
        if self._session is not None:
            self._session.detach_after_fork()
        forking.abandon((self._session, self._reads))
        was_open = self._session is not None or self._reopen_on_use
        self._reset()
        self._reopen_on_use = was_open

    def _open(self) -> None:
        if self._session is None:
            if self._previous_session is not None and self._previous_session.unsettled:
                self._change_id()
            self._read_transport.home_loop = asyncio.get_running_loop()
            self._session = Session(
                ClientThread(), self._settings, client_id=self.client_id, timeout_s=self._timeout_s
            )
        self._open_count += 1
        self._reopen_on_use = False

    def _get_session(self) -> Session:
        forking.check()
        if self._session is None:
            with self._open_lock:
                if self._reopen_on_use:
                    self._open()
        if (session := self._session) is None:
            raise RuntimeError("this LockClient is not open: open it with `async with`")
        return session
