"""Whatever a client's event loop does, its messages' leases live: a thread with a loop and a
connection of its own extends them, and settles what the client's loop cannot settle any more.

```
handler blocks for an hour ──▶ extended here, three times a lease
task cancelled, loop closed, process ends, SIGTERM ──▶ given back here, at once
process paused, hung as a whole, or killed ──▶ nobody extends: others get the messages
```
"""

from __future__ import annotations

import asyncio
import atexit
import logging
import os
import signal
import threading
from collections import deque
from collections.abc import Callable, Coroutine, Mapping
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from typing import Any, Protocol

from message_queue.client.connection import Link, NotDone
from message_queue.clock import monotonic_ms

log = logging.getLogger(__name__)

EXTENDS_PER_LEASE = 3
LOOK_S = 1.0
"""So often at least it is seen whether the client's loop is closed."""
SETTLE_WITHIN_S = 30.0
LAST_WORDS_S = 2.0
"""For giving back, at the end."""


class Held(Protocol):
    """A delivered message."""

    id: str
    receipt: str
    visibility_ms: int
    """How long a lease lasts."""
    leased_until_ms: int
    """At least. Monotonic time."""
    lost: bool
    """The lease is gone."""
    settled: bool
    """Its end, or its return, is on its way."""


class Leases:
    """Of one client. `held`, by id, belongs to the client's loop; this thread only reads it."""

    def __init__(
        self, held: Mapping[str, Held], link: Callable[[], Link], hang_up: Callable[[], None]
    ) -> None:
        self._held = held
        self._hang_up = hang_up
        """The client's own connection, on which messages come."""
        self._make_link = link
        self._link: Link | None = None
        self._client_loop = asyncio.get_running_loop()
        self._client_context = copy_context()
        self.awake_ms = self._called_ms = monotonic_ms()
        """What the client reads now came later than this: its loop was not blocked then."""
        self._calling = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._wake = asyncio.Event()
        self._left: deque[tuple[str, str, str]] = deque()
        self._settling: set[asyncio.Task[object]] = set()
        self._extending: set[Held] = set()
        self._pause_s = LOOK_S
        self._stopping = self._closed = False
        self._ended: Future[None] = Future()

    # ── called by the client's loop ─────────────────────────────────────────────────────────────

    def start(self) -> None:
        """Begin, in a thread that keeps no process alive."""
        name = "queue-client-leases"
        thread = threading.Thread(target=lambda: asyncio.run(self.run()), name=name, daemon=True)
        thread.start()
        _alive.add(self)
        mind_sigterm()

    def expect(self, visibility_ms: int) -> None:
        """Messages will come whose leases last so long."""
        self._pause_s = min(self._pause_s, visibility_ms / 1000 / EXTENDS_PER_LEASE / 2)
        self._call()

    def settle(self, op: str, message_id: str, receipt: str) -> None:
        """Ack, nack or release a message; nobody waits for it."""
        self._left.append((op, message_id, receipt))
        self._call()

    async def stop(self) -> None:
        """Give back all that is held, and end. Within `LAST_WORDS_S`, or a little more."""
        self._closed = True
        self._finish()
        await asyncio.wrap_future(self._ended)
        _alive.discard(self)

    def _finish(self) -> None:
        self._stopping = True
        self._call()

    def _call(self) -> None:
        if self._loop is not None:
            with suppress(RuntimeError):  # it has ended, because the client's loop is closed
                self._loop.call_soon_threadsafe(self._wake.set)

    @staticmethod
    def end_all() -> None:
        """This process ends: what its clients hold need not wait for its leases to end."""
        for leases in list(_alive):
            leases._finish()
        for leases in list(_alive):
            with suppress(TimeoutError):
                leases._ended.result(2 * LAST_WORDS_S)

    # ── the thread ──────────────────────────────────────────────────────────────────────────────

    async def run(self) -> None:
        """Extend and settle until the client is closed, or its loop is."""
        self._loop = asyncio.get_running_loop()
        try:
            while not (self._stopping or self._client_loop.is_closed()):
                self._settle_all()
                if self._client_loop.is_running():  # else nobody works on them
                    self._extend_all(monotonic_ms())
                    self._call_client()
                with suppress(TimeoutError):
                    async with asyncio.timeout(self._pause_s):
                        await self._wake.wait()
                self._wake.clear()
            if not self._closed:  # else what goes back would come here again
                self._hang_up()
            for message in list(self._held.values()):
                if not message.settled:
                    self._left.append(("release", message.id, message.receipt))
            self._settle_all()
            if self._settling:
                await asyncio.wait(self._settling, timeout=LAST_WORDS_S)
        finally:
            if self._link is not None:
                await self._link.close()
            self._ended.set_result(None)

    def _extend_all(self, now_ms: int) -> None:
        """Those whose time has come: when a third of the lease is over."""
        for message in list(self._held.values()):
            due_ms = message.leased_until_ms - (1 - 1 / EXTENDS_PER_LEASE) * message.visibility_ms
            if due_ms <= now_ms and not message.lost and message not in self._extending:
                self._extending.add(message)
                self._begin(self._extend(message))

    def _call_client(self) -> None:
        """See whether its loop is blocked."""
        if not self._calling:
            self._calling = True
            with suppress(RuntimeError):  # it was closed in this very moment
                self._client_loop.call_soon_threadsafe(self._called, context=self._client_context)

    def _called(self) -> None:
        # What had come until now may still wait behind this call: the one before it says more.
        self.awake_ms, self._called_ms = self._called_ms, monotonic_ms()
        self._calling = False

    def _settle_all(self) -> None:
        while self._left:
            self._begin(self._ask(SETTLE_WITHIN_S, *self._left.popleft()))

    def _begin(self, work: Coroutine[Any, Any, object]) -> None:
        task = asyncio.create_task(work)
        self._settling.add(task)
        task.add_done_callback(self._settling.discard)

    async def _extend(self, message: Held) -> None:
        receipt, visibility_ms, asked_ms = message.receipt, message.visibility_ms, monotonic_ms()
        try:
            status = await self._ask(
                visibility_ms / 1000, "extend", message.id, receipt, visibility_ms=visibility_ms
            )
        finally:
            self._extending.discard(message)
        if status == 200:
            message.leased_until_ms = asked_ms + visibility_ms
        elif status in (404, 409) and message.receipt == receipt and not message.settled:
            message.lost = True

    async def _ask(
        self, within_s: float, op: str, message_id: str, receipt: str, **fields: Any
    ) -> int:
        """The status of the answer; 0: there was none."""
        if self._link is None:
            self._link = self._make_link()
            self._link.start()
        item = {"op": op, "message_id": message_id, "receipt": receipt, **fields}
        try:
            reply = await self._link.ask(item, repeatable=True, within_s=within_s)
        except NotDone:
            log.warning("no answer to %s of %s within %s s", op, message_id, within_s)
            return 0
        if reply.status == 400:  # it is held for 12 hours already
            log.warning("cannot %s %s: %s", op, message_id, reply.body)
        return reply.status


_alive: set[Leases] = set()
atexit.register(Leases.end_all)
if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(after_in_child=_alive.clear)


def mind_sigterm() -> None:
    """Give back what is held when SIGTERM ends this process, unless somebody else handles it. Only
    the main thread can see to that."""
    in_main = threading.current_thread() is threading.main_thread()
    if in_main and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, _terminated)


def _terminated(number: int, _: object) -> None:
    """Nobody else handles SIGTERM. It ends the process as ever, a moment later."""
    Leases.end_all()
    signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)
