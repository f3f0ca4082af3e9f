"""A TCP proxy that injects faults into the connections from one node to another.

Proxies run on their own event loop in a daemon thread. A busy or blocked test therefore delays no
traffic, and faults are injected with ordinary synchronous calls. The direction `forward` is from
the connecting node to the target, and `backward` is the reverse.

There are three kinds of fault:

* `cut()` resets existing connections and refuses new ones, like a crashed node or a firewall.
* `blackhole()` keeps connections open and accepts new ones, but forwards nothing. Data sent in the
  meantime arrives after `heal()`, like TCP retransmissions after a real partition. Such late
  messages are harder for a protocol to handle than lost ones.
* `delay(ms)` delays every chunk by a fixed time and preserves the order.
"""

import asyncio
import contextlib
import socket
import struct
import sys
import threading
from collections.abc import Callable, Coroutine
from typing import Any, Final, Literal

from testkit.cluster.ports import Reservation
from testkit.vendor.listeners import start_accepting

type Direction = Literal["forward", "backward", "both"]

_CHUNK_BYTES: Final = 65_536
_MAX_QUEUED_CHUNKS: Final = 64
_CALL_TIMEOUT_S: Final = 10.0
# An SO_LINGER value with a timeout of zero, which makes close() send a reset.
_LINGER_ZERO: Final = struct.pack("hh" if sys.platform == "win32" else "ii", 1, 0)


class _DirectionState:
    """The faults that apply to one direction of a link. `open` is cleared while blackholed."""

    def __init__(self) -> None:
        self.open = asyncio.Event()
        self.open.set()
        self.delay_s = 0.0


class _LoopThread:
    """The thread that runs the proxies' event loop for as long as at least one proxy is open.

    The thread must stop with the last proxy, because simulations fork their workers. A child forked
    from a multithreaded process can inherit a lock that is never released.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._proxy_count = 0
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None

    def acquire(self) -> None:
        """Register a proxy, and start the thread if it is the first."""
        with self._lock:
            self._proxy_count += 1
            if self._loop is None:
                # The default loop on Windows sends FIN even on abort, so it cannot cause a reset.
                self._loop = asyncio.SelectorEventLoop()
                self._thread = threading.Thread(
                    target=self._loop.run_forever, name="link-proxies", daemon=True
                )
                self._thread.start()

    def release(self) -> None:
        """Unregister a proxy, and stop the thread if it was the last."""
        with self._lock:
            self._proxy_count -= 1
            if self._proxy_count or self._loop is None or self._thread is None:
                return
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join(_CALL_TIMEOUT_S)
            self._loop.close()
            self._loop = self._thread = None

    def call[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a short coroutine on the proxies' loop and return its result."""
        assert self._loop is not None, "the proxy loop is not running because every proxy is closed"
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(_CALL_TIMEOUT_S)


_loop_thread: Final = _LoopThread()


class LinkProxy:
    """A proxy that listens on a free loopback port and forwards connections to `target`.

    Args:
        target: The `host:port` to forward to.
        max_waiting: Maximum number of connections that may wait in a blackhole. Beyond that, the
            oldest is reset, because its client has long since given up and it uses a file
            descriptor.
    """

    def __init__(self, target: str, *, max_waiting: int = 1_024) -> None:
        self._max_waiting = max_waiting
        self._waiting: dict[asyncio.Task[None], None] = {}  # An ordered set, oldest first.
        self.target = target
        self.connections = 0  # Number of connections accepted so far.
        self._host, _, port = target.rpartition(":")
        self._target_port = int(port)
        self._reservation = Reservation()  # Keeps the port reserved while the link is cut.
        self._is_cut = False
        self._stop_accepting: Callable[[], None] = lambda: None
        self._handlers: set[asyncio.Task[None]] = set()
        self._writers: set[asyncio.StreamWriter] = set()
        self._closed = False
        _loop_thread.acquire()
        _loop_thread.call(self._open())

    @property
    def address(self) -> str:
        """The address that the connecting node must use instead of the target's."""
        return self._reservation.address

    # Faults

    def cut(self) -> None:
        """Reset all connections and refuse new ones until `heal()` is called."""
        _loop_thread.call(self._cut())

    def blackhole(self, direction: Direction = "both") -> None:
        """Stop forwarding data in `direction` until `heal()` is called."""
        _loop_thread.call(self._set_fault(direction, blackholed=True))

    def delay(self, delay_ms: float, direction: Direction = "both") -> None:
        """Delay all data in `direction` by `delay_ms` until `heal()` is called."""
        _loop_thread.call(self._set_fault(direction, delay_ms=delay_ms))

    def reset(self) -> None:
        """Reset the current connections, but keep accepting new ones."""
        _loop_thread.call(self._reset())

    def heal(self) -> None:
        """Remove all faults."""
        _loop_thread.call(self._heal())

    def close(self) -> None:
        """Stop listening and reset all connections. This method is idempotent."""
        if not self._closed:
            self._closed = True
            _loop_thread.call(self._cut())
            _loop_thread.release()
            self._reservation.release()

    # The remaining methods run on the proxies' event loop.

    async def _open(self) -> None:
        self._forward, self._backward = _DirectionState(), _DirectionState()
        await self._listen()

    async def _listen(self) -> None:
        listener = socket.create_server(("127.0.0.1", self._reservation.port))
        self._stop_accepting = await start_accepting(
            listener,
            lambda: asyncio.StreamReaderProtocol(asyncio.StreamReader(), self._handle_connection),
            backlog=256,
        )

    def _direction_states(self, direction: Direction) -> list[_DirectionState]:
        states = {"forward": [self._forward], "backward": [self._backward]}
        return states.get(direction, [self._forward, self._backward])

    async def _set_fault(
        self, direction: Direction, *, blackholed: bool = False, delay_ms: float | None = None
    ) -> None:
        for state in self._direction_states(direction):
            if blackholed:
                state.open.clear()
            if delay_ms is not None:
                state.delay_s = delay_ms / 1000

    async def _cut(self) -> None:
        self._is_cut = True
        self._stop_accepting()
        await self._reset()

    async def _reset(self) -> None:
        for writer in list(self._writers):
            _abort(writer)
        for task in list(self._handlers):
            task.cancel()
        await asyncio.gather(*self._handlers, return_exceptions=True)

    async def _heal(self) -> None:
        for state in (self._forward, self._backward):
            state.open.set()
            state.delay_s = 0.0
        if self._is_cut:
            self._is_cut = False
            await self._listen()

    async def _wait_while_blackholed(self, task: asyncio.Task[None]) -> None:
        """Delay the connection to the target, because a blackhole also drops the TCP handshake."""
        self._waiting[task] = None
        if len(self._waiting) > self._max_waiting:
            oldest = next(iter(self._waiting))
            del self._waiting[oldest]
            oldest.cancel()
        try:
            await self._forward.open.wait()
        finally:
            self._waiting.pop(task, None)

    async def _handle_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        task = asyncio.current_task()
        assert task is not None
        if self._is_cut:  # The connection was accepted just before the cut.
            _abort(writer)
            return
        self.connections += 1
        self._handlers.add(task)
        self._writers.add(writer)
        target_writer: asyncio.StreamWriter | None = None
        try:
            await self._wait_while_blackholed(task)
            target_reader, target_writer = await asyncio.open_connection(
                self._host, self._target_port
            )
            self._writers.add(target_writer)
            async with asyncio.TaskGroup() as pumps:
                pumps.create_task(_pump(reader, target_writer, self._forward))
                pumps.create_task(_pump(target_reader, writer, self._backward))
            # Both sides have sent EOF. Close gracefully, because a reset would discard data that
            # has not been sent or read yet.
            for stream in (writer, target_writer):
                stream.close()
                await stream.wait_closed()
        except* OSError:
            # One side disconnected, or the target refused the connection. The finally block resets
            # both sides.
            pass
        except* asyncio.CancelledError:
            pass  # The test reset the connection.
        finally:
            for side in (writer, target_writer):
                if side is not None:
                    self._writers.discard(side)
                    _abort(side)
            self._handlers.discard(task)


async def _pump(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, state: _DirectionState
) -> None:
    """Copy data in one direction, applying its delay and blackhole state.

    A separate task reads and timestamps the chunks, so that their delays overlap instead of adding
    up.
    """
    loop = asyncio.get_running_loop()
    chunks: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(_MAX_QUEUED_CHUNKS)

    async def read() -> None:
        while True:
            data = await reader.read(_CHUNK_BYTES)
            await chunks.put((loop.time() + state.delay_s, data))
            if not data:
                return

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(read())
        while True:
            due_time, data = await chunks.get()
            if due_time > loop.time():
                await asyncio.sleep(due_time - loop.time())
            await state.open.wait()
            if not data:  # An empty chunk stands for EOF.
                with contextlib.suppress(OSError):
                    writer.write_eof()
                return
            writer.write(data)
            await writer.drain()


def _abort(writer: asyncio.StreamWriter) -> None:
    """Close a connection with RST instead of FIN, as a crashed peer's kernel would."""
    sock = writer.get_extra_info("socket")
    if sock.fileno() < 0:  # The socket is already closed.
        return
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_ZERO)
    writer.transport.abort()
