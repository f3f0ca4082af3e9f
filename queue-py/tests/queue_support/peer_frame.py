"""The unit in which the simulated networks carry peer messages."""

from msgspec import Struct

from message_queue.core.messages import PeerMessage, Position
from message_queue.core.sequence_sets import Count


class Frame(Struct, frozen=True, array_like=True):
    """A batch of messages with the sender's identity."""

    sender: Position
    incarnation: Count  # Messages from an earlier incarnation of the sender are ignored.
    messages: tuple[PeerMessage, ...]
