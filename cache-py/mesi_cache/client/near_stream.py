"""The connection on which a near cache borrows the keys of one home."""

import asyncio
import math
from collections.abc import Callable, Sequence
from functools import partial
from itertools import batched

import msgspec

from mesi_cache.clock import now_ms
from mesi_cache.core.near.borrower import Borrower, HomeSession
from mesi_cache.core.near_messages import (
    MAX_BATCH,
    MAX_LEASE_MS,
    PATH,
    PROTOCOL,
    Borrow,
    Revoke,
    ToBorrower,
)
from mesi_cache.vendor.nodekit.client.messages import Request, Safety, build_target, encode_headers
from mesi_cache.vendor.nodekit.client.nodes import Node
from mesi_cache.vendor.nodekit.client.runtime.stalls import ResponseTimeout
from mesi_cache.vendor.nodekit.client.transport.connecting import open_connection
from mesi_cache.vendor.nodekit.client.transport.receiver import Receiver
from mesi_cache.vendor.nodekit.peers.frames import OutgoingStream

CONNECT_TIMEOUT_S = 3.0
SILENCE_TIMEOUT_MS = 2 * MAX_LEASE_MS
IDLE_TIMEOUT_MS = 300_000  # An unused client stops sending keepalives and delaying writes.
KEEPALIVES_PER_LEASE = 4
MIN_KEEPALIVE_INTERVAL_MS = 20
STALL_MS = 200  # A keepalive that is this late shows that the process was not running.
MAX_EARLY_KEYS = 1_000
MAX_NODE_FRAME_BYTES = 64 << 20

_UPGRADE_HEADERS = encode_headers({"Connection": "Upgrade", "Upgrade": PROTOCOL})
_STATUS_HINTS = {
    "426": "a proxy does not pass the Upgrade header on",
    "429": "the node has too many clients, or clients at this address have delayed its writes",
}
_decode = msgspec.msgpack.Decoder(list[ToBorrower]).decode


class _Frames(OutgoingStream, Receiver):
    """A stream of frames that reads into the clients' shared buffer."""


class NearStream:
    """One session with one home. It is used only on the background loop.

    Args:
        borrower: The client's copies.
        flush_all: Calls `flush` on all streams, because a new copy can evict one of another home.
        on_stalled: Called if a stall of this process has delayed a write or ended the session.
    """

    def __init__(
        self, borrower: Borrower, flush_all: Callable[[], None], on_stalled: Callable[[], None]
    ) -> None:
        self._borrower = borrower
        self._flush_all = flush_all
        self._on_stalled = on_stalled
        self._keepalive_due_ms = math.inf
        self._was_keepalive_late = False
        self._session = HomeSession()
        self._frames: OutgoingStream | None = None  # None until the home has accepted the session.
        self._early_keys: dict[str, None] = {}  # The keys to borrow at that time.

    @property
    def is_connected(self) -> bool:
        """Whether the home has accepted the session, which may have ended since."""
        return self._frames is not None

    def borrow(self, key: str) -> None:
        """Request a copy with the next `flush`."""
        if self._frames is not None:
            self._session.outbox.append(Borrow(key))
        elif len(self._early_keys) < MAX_EARLY_KEYS:
            self._early_keys[key] = None

    def end(self) -> None:
        """Give all copies back. The home confirms that by closing the connection."""
        self._borrower.end(self._session)
        self.flush()

    def flush(self) -> None:
        """Send the queued messages."""
        frames, messages = self._frames, self._session.outbox
        if messages and frames is not None:
            self._session.outbox = []
            for batch in batched(messages, MAX_BATCH, strict=False):
                if frames.transport is not None and not frames.transport.is_closing():
                    frames.send(msgspec.msgpack.encode(batch))

    async def run(self, home: str, nodes: Sequence[Node]) -> None:
        """Connect to the first of `nodes` that turns out to be `home`, and run the session.

        Raises:
            OSError: The session could not be started.
        """
        frames = self._frames = await _connect(home, nodes)
        try:
            # The first lease must precede the first copy, whose TTL is measured from it.
            self._borrower.keep_alive(self._session, now_ms())
            self._session.outbox += map(Borrow, self._early_keys)
            self.flush()
            first_events = (frames.first_frame, frames.closed)
            await asyncio.wait(
                first_events, timeout=SILENCE_TIMEOUT_MS / 1000, return_when="FIRST_COMPLETED"
            )
            if frames.first_frame.done():
                self._on_frame(frames.first_frame.result())
                frames.listen(self._on_frame)
                await self._renew_until_closed(frames)
                self._report_stall()
        finally:
            self.end()
            frames.abort()

    async def _renew_until_closed(self, frames: OutgoingStream) -> None:
        session, used_ms = self._session, now_ms()
        while not frames.closed.done() and now_ms() < session.confirmed_ms + SILENCE_TIMEOUT_MS:
            interval_ms = (session.until_ms - session.confirmed_ms) / KEEPALIVES_PER_LEASE
            interval_ms = max(interval_ms, MIN_KEEPALIVE_INTERVAL_MS)
            self._keepalive_due_ms = now_ms() + interval_ms
            await asyncio.wait((frames.closed,), timeout=interval_ms / 1000)
            if frames.closed.done():
                break
            at_ms = now_ms()
            self._was_keepalive_late = at_ms > self._keepalive_due_ms + STALL_MS
            if session.hits:
                used_ms = at_ms
            if at_ms >= used_ms + IDLE_TIMEOUT_MS:
                self.end()
            elif not session.is_ended:
                self._borrower.keep_alive(session, at_ms)
                self.flush()

    def _on_frame(self, payload: bytes) -> None:
        for message in _decode(payload):
            self._borrower.receive(self._session, message)
            if isinstance(message, Revoke):
                self._report_stall()
        self._flush_all()

    def _report_stall(self) -> None:
        # After a stall, the loop may handle the overdue keepalive before or after waiting input.
        if self._was_keepalive_late or now_ms() > self._keepalive_due_ms + STALL_MS:
            self._on_stalled()


async def _connect(home: str, nodes: Sequence[Node]) -> OutgoingStream:
    request = Request("GET", build_target(PATH, {"home": home}), Safety.READ, b"", _UPGRADE_HEADERS)
    for node in nodes:
        async with ResponseTimeout(CONNECT_TIMEOUT_S):
            frames, status = await _upgrade(node, request)
        if status == "101":
            return frames
        if status != "421":
            hint = _STATUS_HINTS.get(status, "the node cannot lend copies to this client")
            raise ConnectionError(f"{node.url} returned HTTP {status}: {hint}")
    raise ConnectionError("the client's URLs lead only to other members")


async def _upgrade(node: Node, request: Request) -> tuple[OutgoingStream, str]:
    """Return a new connection and the status of its upgrade. It is open only with status 101."""
    frames, status = await open_connection(node, partial(_Frames, MAX_NODE_FRAME_BYTES)), ""
    try:
        if frames.transport is not None:
            frames.transport.write(node.encode_head(request, node.token.get()) + b"\r\n")
        status = (await frames.response_head).partition(" ")[2][:3]
    finally:
        if status != "101":
            frames.abort()
    return frames, status
