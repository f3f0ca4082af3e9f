"""The boundary of the replication core: what a step is given, and what it asks of the node. The
order of the fields of `Effects` is the contract.

    1. ``persist`` is handed to the log, in order. The log is one sequence: what was handed over
       earlier is durable earlier. When everything up to a ``batch`` is durable,
       ``Replicator.durable(batch)`` is called; one call may cover many batches (group commit).
    2. ``send`` may leave at once, in parallel with 1: no message in it speaks of anything that this
       step persists. Replies that do (a vote, "stored") are kept by the core and come out of
       ``durable``.
    3. ``reads``: bodies to fetch from storage; they come back by ``Replicator.bodies_read``.
    4. ``committed`` before ``lost`` before ``gained``: first answer, then stop, then start.
    5. ``pausing``: these partitions are about to be handed over, and nothing is delivered any more:
       tell the leases as they stand (``Replicator.paused``), however many they are.
    6. ``ring``: another ring is in force; keep it, and dial whom it names.
    7. ``forget``: these dots are dead. The log may drop them from its index at once; they are safe
       to reclaim from disk only after a checkpoint is durable (see ``PartitionState.checkpoint``).

A failed write or fsync ends the node: the core is never told that something was not durable.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, final

from msgspec import Struct

from message_queue.core.messages import LogRecord, Membership, PeerMessage, Spans
from message_queue.core.placement.membership import placement

NEVER_MS: Final = 1 << 40


class ReplicationConfig(Struct, frozen=True):
    """Where this node stands. ``membership``: the ring as last known here, and ``place`` what it
    means. (With ``preference``, p's replicas, best leader first, there is no ring to change: for
    tests of what does not depend on it.)
    """

    node: int
    nodes: int
    incarnation: int  # strictly greater at every boot, durable before the core starts; never 0
    preference: tuple[tuple[int, ...], ...] = ()
    membership: Membership | None = None
    place: Callable[[Membership], dict[int, tuple[int, ...]]] = placement
    fresh: bool = False  # the store was empty at this start: a new node, or one that lost its disk
    seed: int = 0  # chance: jitter of elections, origins
    wall_ms: int = 0  # the wall clock at start: where cluster time begins in a new cluster
    stopped_ms: int = 0  # for how long this node was stopped, as far as it knows
    heartbeat_ms: int = 200
    lease_ms: int = 600  # a replica that renewed a leader votes for nobody else for this long
    patience_ms: int = 900  # a silent leader without a broken connection is replaced after this
    timeout_ms: int = 300  # what is unanswered for so long is sent again
    slowdown: int = 1  # times the head starts in elections, which must outlast a round trip
    prefer_ms: int = 1_500  # a better leader must be back for this long before it is given its own
    # a new cluster forms when all nodes are there; after this long a majority does, which is safe
    # only if no disk is lost before the others have come
    founding_ms: int = NEVER_MS
    window_bytes: int = 1 << 20  # per partition, kept for replicas that missed something
    pauses: bool = False  # the node answers ``Effects.pausing`` with the leases
    copy_bytes: int = 1 << 20  # one message of copies at most

    @property
    def drift_ms(self) -> int:
        """A leader ends its lease this much before its replicas do: clocks may differ by 10 %."""
        return self.lease_ms // 10


# --- proposals ------------------------------------------------------------------------------------


@final
class PutDraft(Struct, frozen=True):
    """A put without its seq."""

    meta: bytes
    body: bytes


@final
class RunDraft(Struct, frozen=True):
    """Puts that share a meta, one after the other."""

    meta: bytes
    bodies: tuple[bytes, ...]


@final
class AckDraft(Struct, frozen=True):
    """Dots to be forgotten for ever. Dots that are not held are passed over."""

    targets: Spans


class SetDraft(Struct, frozen=True):
    """A setting; an empty value removes the key."""

    key: str
    value: bytes


Draft = PutDraft | RunDraft | AckDraft | SetDraft


class Accepted(Struct, frozen=True):
    """The drafts got the seqs from ``first`` on (a run as many as it has bodies) of ``epoch``; they
    are done when ``Committed.upto`` reaches the last.
    """

    epoch: int
    first: int
    effects: Effects


class NotLeader(Struct, frozen=True):
    """Nothing was proposed (definite). ``leader``: where to forward to; None: nobody known now."""

    leader: int | None


# --- effects --------------------------------------------------------------------------------------


class Read(Struct, frozen=True):
    """Fetch these puts for a peer that copies a partition; answer with what is readable."""

    to: int
    partition: int
    for_epoch: int
    wanted: Spans
    max_bytes: int


class Committed(Struct, frozen=True):
    """Records 1..upto of this epoch are durable on a majority: answer their clients, deliver their
    puts.
    """

    partition: int
    epoch: int
    upto: int


class Gained(Struct, frozen=True):
    """This node leads the partition from now on. Everything held by it is durable on a majority.

    Rebuild the delivery machine from ``held`` and ``settings`` (``PartitionState``); ``leases`` are
    the last ``ConsumerLeases`` of the previous leader that got here, or empty.
    """

    partition: int
    epoch: int
    leases: bytes


class Lost(Struct, frozen=True):
    """This node no longer leads the epoch. Proposals not yet committed are of unknown outcome
    (``"definite": false``), except with ``clean``: then none was in flight."""

    partition: int
    epoch: int
    clean: bool


class Note(Struct, frozen=True):
    """Something an operator may want to read: a line in the log, an event on /events, a counter."""

    name: str  # e.g. "takeover_started", "owner_elected", "owner_lost", "sealed", "copied"
    partition: int
    epoch: int
    detail: str


class Effects(Struct):
    """One step's consequences. See the module's docstring for what must precede what."""

    jumped_ms: int = 0  # cluster time jumped ahead: leases granted here go on for as long as ever
    batch: int = 0  # > 0 when ``persist`` is not empty: the number to report to ``durable``
    persist: list[LogRecord] = []
    send: list[tuple[int, PeerMessage]] = []
    reads: list[Read] = []
    committed: list[Committed] = []
    lost: list[Lost] = []
    gained: list[Gained] = []
    pausing: list[int] = []
    ring: Membership | None = None
    forget: list[tuple[int, Spans]] = []
    notes: list[Note] = []
