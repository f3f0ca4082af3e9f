"""The fuzz target for both sides of a peer link, with the lock manager's messages.

The first piece is the handshake. For the initiator, the HTTP response precedes it as a piece of its
own. A fuzzer cannot compute an HMAC, so the target replaces `_PROOF` with a valid proof.
"""

import asyncio
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import cast, get_args
from unittest import mock

import msgspec

from lock_manager.core.peer_registry import Hello
from lock_manager.core.raft import messages as raft
from nodekit.config.cluster_secret import ClusterSecret
from nodekit.lifecycle.directory import DirectoryFacts
from nodekit.lifecycle.facts import Condition, History, Inspection, Report, Run, Sighting
from nodekit.lifecycle.lifecycle import Lifecycle
from nodekit.peers import connections
from nodekit.peers.clock_comparison import ClockReading
from nodekit.peers.cluster_clock import ClusterClock, ClusterReading
from nodekit.peers.connections import LINK_ERRORS, PeerLinks
from nodekit.peers.frames import MAX_HEAD_BYTES, FrameStream, OutgoingStream
from nodekit.peers.handshake import NONCE_HEADER, UPGRADE, Handshake, PeerReport, Rejection
from nodekit.peers.link import MAX_FRAME_BYTES
from nodekit.peers.proofs import LinkProofs
from testkit.fuzz.harness import (
    RAW,
    Case,
    MemoryTransport,
    Outcome,
    Piece,
    Splitter,
    check_same_outcome,
    run_ready_callbacks,
    unsplit,
    upgrade_request,
)

CODEC = msgspec.msgpack
_PREFIX_BYTES = 4
_SECRET = ClusterSecret(b"fuzz")
_PROOF = "P" * 64
_PEER_NONCE = "n"
_NONCE = re.compile(rf"{NONCE_HEADER}: (\w+)".encode())
_OWN_HELLO = Hello(protocol=1, position=1, node_id="a", store_id="store-a")
_PEER_HELLO = Hello(protocol=1, position=2, node_id="b", store_id="store-b")
type Links = PeerLinks[int, Hello, raft.Message]


def seeds() -> Iterator[Case]:
    """Yield links that carry reports and every type of message."""
    member, entry = raft.Member(node_id=2), raft.LogEntry(1, 1, raft.EntryKind.COMMAND, b"entry")
    # Each message takes the fields that its type has.
    fields = dict.fromkeys(("last_index", "last_term", "prev_index", "prev_term", "index"), 1) | {
        **dict.fromkeys(("to", "term", "index_term", "offset", "next_offset", "total_bytes"), 1),
        "sender": 2,
        "granted": True,
        "success": True,
        "data": b"data",
        "payload": b"payload",
        "entries": (entry,),
        "member": member,
        "configuration": raft.Configuration((member,)),
    }
    batch = [
        cls(**{name: fields[name] for name in cls.__struct_fields__ if name in fields})
        for cls in get_args(raft.Message)
    ]
    directory = Report(
        member="b",
        process=7,
        cluster_id="cluster",
        condition=Condition.INTACT,
        position=3,
        history=History("directory-b", 1, (Run(1, 0),)),
        is_stored=True,
        is_run_stored=True,
        members=("a", "b"),
        sightings={"a": Sighting("directory-a", 0, 1, True)},
        processes={"c": 8},
    )
    clock = ClockReading(1_700_000_000_000, ClusterReading("t", 5, 1_700_000_000_000, 0, 0))
    hello = msgspec.Raw(CODEC.encode(_PEER_HELLO))
    handshake = Handshake("fuzz", 1, 1, _PROOF, hello, 250, clock, directory, is_inquiry=False)
    report = PeerReport(clock.wall_ms, clock.cluster, {"tokens": b"b"}, directory, ("", ""), True)
    pieces = [Piece(0, CODEC.encode(each)) for each in (handshake, batch[:4], report, batch[4:])]
    pieces.insert(2, Piece(0, b""))  # A heartbeat.
    head = Piece(RAW, f"HTTP/1.1 101 OK\r\n{NONCE_HEADER}: {_PEER_NONCE}\r\n\r\n".encode())
    for start, is_client in (([], False), ([head], True)):
        yield Case([*start, *pieces], is_client)
        yield Case([*start, Piece(RAW, _encode(pieces))], is_client)
    rejection = Rejection("not yet", _PROOF, directory, is_inquiry=True)
    yield Case([head, Piece(0, CODEC.encode(rejection))], is_client=True)


def _encode(pieces: Sequence[Piece]) -> bytes:
    return b"".join(
        payload if kind == RAW else len(payload).to_bytes(_PREFIX_BYTES, "little") + payload
        for kind, payload in pieces
    )


class _Facts(DirectoryFacts):
    def members(self) -> tuple[str, ...]:
        return "a", "b"

    def find_missing_proof(self, peers: Sequence[Report]) -> None:
        return None


async def check(case: Case) -> int:
    """Send the traffic to the acceptor or to the initiator of a link."""
    whole, split = await _run(case, unsplit), await _run(case, case.split)
    check_same_outcome(whole, split)
    return len(split.messages)


async def _run(case: Case, split: Splitter) -> Outcome:
    """Return the messages that the service receives."""
    received: list[raft.Message] = []
    opened: list[object] = []
    closed: list[object] = []
    # The lifecycle is never opened, so it does not touch the directory.
    lifecycle = Lifecycle(Path("unused"), "fuzz", "a", _Facts())
    lifecycle.update(Inspection(Condition.INTACT, 1, "", "directory-a", "cluster"))
    links: Links = PeerLinks(
        "fuzz",
        _OWN_HELLO,
        message_type=raft.Message,
        key_of=lambda hello: hello.position,
        admit=lambda hello, _: "unknown position" if hello.position > 3 else None,
        on_batch=lambda _, messages: received.extend(messages),
        on_up=opened.append,
        on_down=closed.append,
        secret=_SECRET,
        cluster_clock=ClusterClock(),
        access_digests=lambda: {"tokens": b"a"},
        lifecycle=lifecycle,
    )
    task, transport, proof = await (_dial if case.is_client else _accept)(links)
    stream = cast("FrameStream", transport.get_protocol())

    def check_buffers() -> None:
        assert len(stream._buffer) < _PREFIX_BYTES + stream.max_bytes
        if isinstance(stream, OutgoingStream) and not stream.response_head.done():
            assert len(stream._head) <= MAX_HEAD_BYTES or transport.is_closing()

    traffic = _encode(case.pieces).replace(_PROOF.encode(), proof.encode())
    # The acceptor has a lower size limit until the link is open, so an initiator must wait for the
    # response to its handshake. The acceptor's own messages can directly follow that response.
    end = 0 if case.is_client else _PREFIX_BYTES + int.from_bytes(traffic[:_PREFIX_BYTES], "little")
    await transport.receive(split(traffic[:end]) + split(traffic[end:]), check_buffers)
    is_closed = transport.is_closing()
    await asyncio.sleep(1.1)  # The node sends a report with the state that the peer has influenced.
    links.peer_warnings()
    transport.close()
    await task
    assert proof.encode() in traffic or not opened, "a link has opened without a proof"
    assert opened or not received
    assert opened == closed
    assert not links.incoming | links.outgoing
    return Outcome(received, is_closed)


async def _accept(links: Links) -> tuple[asyncio.Task[object], MemoryTransport, str]:
    """Start serving an incoming link. Return the task, the transport and the peer's proof."""
    request, transport = upgrade_request({"Upgrade": UPGRADE, NONCE_HEADER: _PEER_NONCE})
    task = asyncio.create_task(links.accept(request))
    nonces = _PEER_NONCE + await _read_nonce(transport)
    return task, transport, LinkProofs(_SECRET, nonces, is_outgoing=True).create()[0]


async def _dial(links: Links) -> tuple[asyncio.Task[object], MemoryTransport, str]:
    """Start opening an outgoing link. Return the task, the transport and the peer's proof."""
    stream = OutgoingStream(MAX_FRAME_BYTES)
    transport = MemoryTransport(stream)

    async def open_stream(*_: object) -> OutgoingStream:
        return stream

    async def run_link() -> None:
        with suppress(*LINK_ERRORS):  # These are the clean rejections.
            await links.run_outgoing_link(_PEER_HELLO.position, "http://peer:1")

    with mock.patch.object(connections, "open_stream", open_stream):
        task = asyncio.create_task(run_link())
        nonces = await _read_nonce(transport) + _PEER_NONCE
    return task, transport, LinkProofs(_SECRET, nonces, is_outgoing=False).create()[0]


async def _read_nonce(transport: MemoryTransport) -> str:
    await run_ready_callbacks()
    match = _NONCE.search(transport.output)
    assert match is not None
    return match[1].decode()
