"""TCP-like ordered streams over the simulated network, which may reorder packets.

A connection is identified by a tuple of three values from the node that opened it: its name, its
incarnation (a random number chosen at startup) and its link number (a local connection counter).
"""

from dataclasses import dataclass
from typing import Any

import msgspec

from secure_store.core.replication.messages import Message

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Message)


@dataclass(frozen=True, slots=True)
class Syn:
    """A request to open a connection, or the reply to one."""

    connection: tuple[str, int, int]


@dataclass(frozen=True, slots=True)
class Segment:
    """One numbered message of a stream."""

    connection: tuple[str, int, int]
    number: int
    message: Message


@dataclass(frozen=True, slots=True)
class Reset:
    """A notice that a connection is closed."""

    connection: tuple[str, int, int]


def wire(packet: Any) -> Any:
    """Encode and decode a packet's message, so that the simulation exercises the real codec."""
    if isinstance(packet, Segment):
        message = _decoder.decode(_encoder.encode(packet.message))
        return Segment(packet.connection, packet.number, message)
    return packet


class Stream:
    """One end of a connection, with a buffer for messages that arrive out of order."""

    def __init__(self, link: int, connection: tuple[str, int, int], *, dialed: bool) -> None:
        self.link = link
        self.connection = connection
        self.dialed = dialed
        self.established = not dialed
        self.sent = 0
        self.delivered = 0
        self.out_of_order: dict[int, Message] = {}
        self.gap_since_ms: int | None = None
