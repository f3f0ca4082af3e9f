"""The input format, the in-memory transport and the checks that all fuzz targets share."""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from random import Random
from typing import Any, NamedTuple, Self, cast

from aiohttp import web

from testkit.sim.virtual_loop import VirtualLoop

RAW = 0xFF
"""The `kind` of a piece that is sent unchanged."""
MAX_STALLED_BYTES = 256
"""How much a protocol may write after `pause_writing`. This suffices for a few control frames."""
_SEPARATOR = b"\n--\n"
_HEADER_BYTES = 3
_MAX_CUTS = 24


class Piece(NamedTuple):
    """A part of the traffic. Unless its `kind` is `RAW`, the target wraps it in a frame.

    Without that, most mutations would invalidate the frame's length and never reach the payload.
    """

    kind: int
    payload: bytes


@dataclass(frozen=True)
class Case:
    """One input of the fuzzer. Any byte string decodes to a case.

    Attributes:
        pieces: The traffic that the protocol receives.
        is_client: Whether to test the side that opens the connection, if the target has both.
        is_stalled: Whether the sender reads its responses only when it cannot send any more.
        split_seed: Determines where `split` cuts the traffic.
    """

    pieces: Sequence[Piece]
    is_client: bool = False
    is_stalled: bool = False
    split_seed: int = 0

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Interpret the fuzzer's bytes."""
        header = data[:_HEADER_BYTES].ljust(_HEADER_BYTES, b"\0")
        parts = data[_HEADER_BYTES:].split(_SEPARATOR)
        pieces = [Piece(part[0], part[1:]) for part in parts if part]
        return cls(pieces, bool(header[0] & 1), bool(header[0] & 2), int.from_bytes(header[1:]))

    def encode(self) -> bytes:
        """Reverse `decode`."""
        header = bytes([self.is_client | self.is_stalled << 1]) + self.split_seed.to_bytes(2)
        return header + _SEPARATOR.join(bytes([kind]) + payload for kind, payload in self.pieces)

    def split(self, data: bytes) -> list[bytes]:
        """Cut traffic into the chunks of separate reads."""
        rng = Random(self.split_seed)
        cuts = {int(rng.random() * len(data)) for _ in range(rng.randint(1, _MAX_CUTS))}
        return [data[start:end] for start, end in pairwise(sorted({0, *cuts, len(data)}))]


type Splitter = Callable[[bytes], list[bytes]]


def unsplit(data: bytes) -> list[bytes]:
    """Return traffic as the chunk of a single read."""
    return [data] if data else []


class MemoryTransport(asyncio.Transport):
    """A transport whose other end is the fuzz target.

    Attributes:
        output: Everything that the protocol has written.
        is_stalled: If true, each write fills the write buffer until the next `drain`.
    """

    def __init__(self, protocol: asyncio.BaseProtocol) -> None:
        super().__init__()
        self.output = bytearray()
        self.is_stalled = False
        self._protocol = protocol
        self._is_closing = False
        self._is_reading = True
        # The bytes written since `pause_writing`, or None if writing is not paused.
        self._stalled_bytes: int | None = None
        protocol.connection_made(self)

    async def receive(self, chunks: Sequence[bytes], check: Callable[[], None]) -> None:
        """Pass chunks to the protocol until it closes the transport. Call `check` after each."""
        for chunk in chunks:
            if not self._is_reading:
                await self.drain()
            if self._is_closing:
                break
            assert self._is_reading, "the protocol has not resumed reading"
            if isinstance(self._protocol, asyncio.BufferedProtocol):
                memoryview(self._protocol.get_buffer(-1))[: len(chunk)] = chunk
                self._protocol.buffer_updated(len(chunk))
            else:
                cast("asyncio.Protocol", self._protocol).data_received(chunk)
            await run_ready_callbacks()
            check()
            assert (self._stalled_bytes or 0) <= MAX_STALLED_BYTES, "the output is not bounded"
        await self.drain()

    async def drain(self) -> None:
        """Empty the write buffer until the protocol has nothing more to write."""
        while self._stalled_bytes is not None and not self._is_closing:
            self._stalled_bytes = None
            self._protocol.resume_writing()
            await run_ready_callbacks()

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Append to `output`, unless the transport is closing."""
        if self._is_closing:
            return
        self.output += data
        if self._stalled_bytes is not None:
            self._stalled_bytes += len(data)
        elif self.is_stalled:
            self._stalled_bytes = 0
            self._protocol.pause_writing()

    def close(self) -> None:
        """Close the transport, and notify the protocol in the next event loop iteration."""
        if not self._is_closing:
            self._is_closing = True
            asyncio.get_running_loop().call_soon(self._protocol.connection_lost, None)

    abort = close

    def is_closing(self) -> bool:
        """Return whether either side has closed the transport."""
        return self._is_closing

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Replace the protocol."""
        self._protocol = protocol

    def get_protocol(self) -> asyncio.BaseProtocol:
        """Return the current protocol."""
        return self._protocol

    def pause_reading(self) -> None:
        """Make `receive` drain the output before it passes on another chunk."""
        self._is_reading = False

    def resume_reading(self) -> None:
        """End the effect of `pause_reading`."""
        self._is_reading = True

    def get_write_buffer_size(self) -> int:
        """Return the number of bytes written since `pause_writing`."""
        return self._stalled_bytes or 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Ignore the limits, because `is_stalled` determines when the buffer is full."""


class _UpgradeRequest(dict[object, object]):
    """The part of aiohttp's request that a handler needs to take over the connection."""

    remote = "127.0.0.1"

    def __init__(self, headers: Mapping[str, str]) -> None:
        self.headers = headers
        self.protocol = asyncio.Protocol()
        self.transport = MemoryTransport(self.protocol)


def upgrade_request(headers: Mapping[str, str]) -> tuple[web.BaseRequest, MemoryTransport]:
    """Return a request that aiohttp has just parsed, and its transport."""
    request = _UpgradeRequest(headers)
    return cast("web.BaseRequest", request), request.transport


async def run_ready_callbacks() -> None:
    """Wait until the event loop is idle. Virtual time advances only then."""
    await asyncio.sleep(1e-6)


class Outcome(NamedTuple):
    """The messages that a protocol has accepted, and whether it has closed the connection."""

    messages: Sequence[object]
    is_closed: bool


def check_same_outcome(whole: Outcome, split: Outcome) -> None:
    """Check that the outcome does not depend on how the traffic is split into reads.

    A protocol that rejects a frame may discard the valid frames before it in the same read, as if
    the connection had broken earlier. It must never accept a frame that follows the rejected one.
    """
    expected = split.messages[: len(whole.messages)] if whole.is_closed else split.messages
    assert whole == (expected, split.is_closed), f"{whole} in one read, but {split} in several"


class _TracebackCollector(logging.Handler):
    """A log handler that stores the exceptions that a last-resort `except` has logged."""

    def __init__(self) -> None:
        super().__init__()
        self.errors: list[BaseException] = []

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info and record.exc_info[1]:
            self.errors.append(record.exc_info[1])


def run_case(check: Callable[[Case], Coroutine[Any, Any, int]], case: Case) -> int:
    """Run a target's `check`. Raise any exception that a callback has raised or logged."""
    loop, collector = VirtualLoop(Random(0)), _TracebackCollector()
    logging.root.addHandler(collector)
    try:
        # A handler that never ends would otherwise keep its timers running forever.
        count = loop.run_until_complete(asyncio.wait_for(check(case), timeout=60))
        assert not asyncio.all_tasks(loop), "a task has outlived its connection"
    finally:
        logging.root.removeHandler(collector)
        loop.close_tasks()
        loop.close()
    if collector.errors:
        raise collector.errors[0]
    return count
