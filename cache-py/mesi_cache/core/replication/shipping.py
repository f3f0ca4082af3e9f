"""Log shipping: a home sends its log entries to the backup and the learners of each key.

Together, these are the key's *followers*. A write is *confirmed* once all of them have logged it.
Until then, the home holds back every message that reveals the write. To the coherence protocol,
that is indistinguishable from a slow network.

By default, the home sends the response itself, so that all members can sync at the same time. If
writes do not wait for a sync and a key has only one follower, the home sends the response along
with the write, and the follower delivers it after logging the write. As in chain replication, that
saves one message delay, or two if the follower is the requester.

A home stops waiting for a follower only when a new view excludes that member.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from mesi_cache.core.batches import split_by_size
from mesi_cache.core.messages import CLIENTS, Grant, Message, OwnerWriteAck, Replicate
from mesi_cache.core.records import LogEntry
from mesi_cache.core.step import NEVER, Step
from mesi_cache.core.view import ViewPlacement

MAX_BATCH_BYTES = 1 << 20  # Limits a batch, because links drop oversized messages.
MAX_RESEND_BYTES = 1 << 20  # Per follower and attempt. The rest follows with each confirmation.
MAX_HELD_MESSAGES = 10_000  # Per batch. Further messages are dropped, and the requesters retry.
ENTRY_OVERHEAD_BYTES = 100
_RESPONSES = (OwnerWriteAck, Grant)  # The only messages that reveal a write.
type Roles = Callable[[str], tuple[tuple[str, ...], tuple[str, ...]]]  # See `ViewPlacement.roles`.


class _Batch:
    """Log entries of one step that have the same followers."""

    __slots__ = ("entries", "forwarded", "held", "index", "waiting")

    def __init__(self, index: int, entries: list[LogEntry], followers: tuple[str, ...]) -> None:
        self.index = index
        self.entries = entries
        self.waiting = len(followers)  # The number of followers that have not confirmed it.
        self.held: list[tuple[str, Message]] = []  # Sent by the home once `waiting` is 0.
        self.forwarded: list[tuple[str, Grant | OwnerWriteAck]] = []  # Sent along with the entries.

    def take_back_forwarded(self) -> None:
        """Send the forwarded responses from the home too, because they may have been lost."""
        self.held += self.forwarded
        self.forwarded = []


@dataclass(slots=True, eq=False)
class _Stream:
    """The batches that one follower has not confirmed yet."""

    # Each batch, oldest first, with those of its entries that the follower must still get.
    batches: deque[tuple[_Batch, list[LogEntry]]] = field(default_factory=deque)
    resend_at_ms: float = NEVER  # `NEVER` exactly while there is no batch.
    resent_index: int = 0  # Where a resend was cut short, or 0.


class LogShipper:
    """The sending side of log shipping.

    Attributes:
        last_index: The index of the latest batch. It starts from the incarnation number, so it
            increases across restarts.
        learners: The learners that have started to copy in this view. The others get no batches,
            because their pages will include the writes.
        may_forward: Whether followers may deliver responses.
        unconfirmed: For each key with an unconfirmed write, the batch with its latest write. No
            message that reveals such a key is sent before that batch is confirmed.
    """

    def __init__(self, me: str, members_version: int, first_index: int, resend_ms: float) -> None:
        self._me = me
        self._members_version = members_version
        self._resend_ms = resend_ms
        self._view_number = 0
        self.last_index = first_index
        self.learners: set[str] = set()
        self.may_forward = False
        self._streams: dict[str, _Stream] = {}  # By follower.
        self.unconfirmed: dict[str, _Batch] = {}

    def ship(self, step: Step, roles: Roles) -> None:
        """Send the writes of `step` to their followers, and hold back what reveals them."""
        groups: dict[tuple[str, ...], list[LogEntry]] = {}
        for entry in step.log:
            holders, learners = roles(entry.key)
            followers = holders[1:]
            if learners:
                followers += tuple(name for name in learners if name in self.learners)
            if followers:
                groups.setdefault(followers, []).append(entry)
        first_new_index = self.last_index + 1
        for followers, entries in groups.items():
            is_single = len(entries) == 1  # The usual case, which needs no measuring.
            for part in [entries] if is_single else split_by_size(entries, _size, MAX_BATCH_BYTES):
                self._add_batch(step, followers, part)
        if self.unconfirmed:
            self._hold_revealing_messages(step, first_new_index)

    def _add_batch(self, step: Step, followers: tuple[str, ...], entries: list[LogEntry]) -> None:
        self.last_index += 1
        batch = _Batch(self.last_index, entries, followers)
        for entry in entries:
            self.unconfirmed[entry.key] = batch
        for follower in followers:
            stream = self._streams.get(follower)
            if stream is None:
                stream = self._streams[follower] = _Stream()
            if stream.batches:
                previous = stream.batches[-1][0].index
            else:
                previous, stream.resend_at_ms = 0, step.now_ms + self._resend_ms
            stream.batches.append((batch, entries))
            message = Replicate(
                self._members_version,
                self._view_number,
                previous,
                batch.index,
                entries,
                batch.forwarded,
            )
            step.send.append((follower, message))

    def _hold_revealing_messages(self, step: Step, first_new_index: int) -> None:
        released: list[tuple[str, Message]] = []
        for target, message in step.send:
            if not isinstance(message, _RESPONSES) or message.key not in self.unconfirmed:
                released.append((target, message))
                continue
            batch = self.unconfirmed[message.key]
            is_unsent = batch.index >= first_new_index
            is_remote = target not in (self._me, CLIENTS)
            if is_unsent and batch.waiting == 1 and is_remote and self.may_forward:
                batch.forwarded.append((target, message))
            elif len(batch.held) < MAX_HELD_MESSAGES:
                batch.held.append((target, message))
        step.send = released

    def on_confirmed(self, step: Step, follower: str, index: int) -> None:
        """Record that `follower` has logged all batches up to `index`."""
        stream = self._streams.get(follower)
        if stream is None:
            return
        batches = stream.batches
        while batches and batches[0][0].index <= index:
            self._stop_waiting(step, batches.popleft()[0])
            stream.resend_at_ms = step.now_ms + self._resend_ms if batches else NEVER
        if 0 < stream.resent_index <= index:
            self.resend(step, follower)

    def _stop_waiting(self, step: Step, batch: _Batch) -> None:
        batch.waiting -= 1
        if not batch.waiting:
            for entry in batch.entries:
                if self.unconfirmed.get(entry.key) is batch:
                    del self.unconfirmed[entry.key]
            step.confirmed += batch.held

    def start_view(
        self, step: Step, view_number: int, placement: ViewPlacement, *, is_new_term: bool
    ) -> None:
        """Keep waiting only for the members that are backups of this home in the new view.

        Learners start again from the beginning, so their next copy includes the pending writes.
        """
        self._view_number, self.learners = view_number, set()
        for follower, stream in self._streams.items():
            batches, stream.batches = stream.batches, deque()
            for batch, entries in batches:
                batch.take_back_forwarded()
                if is_new_term:
                    batch.held.clear()  # These refer to the directory of the previous term.
                roles = (self._me, follower)
                remaining = [entry for entry in entries if placement.holders(entry.key) == roles]
                if remaining:
                    stream.batches.append((batch, remaining))
                else:
                    self._stop_waiting(step, batch)
            stream.resend_at_ms = step.now_ms if stream.batches else NEVER

    def held_messages(self) -> list[tuple[str, Message]]:
        """Return the messages that still wait for a confirmation."""
        batches = {
            batch.index: batch for stream in self._streams.values() for batch, _ in stream.batches
        }
        return [message for batch in batches.values() for message in batch.held]

    def resend(self, step: Step, follower: str) -> None:
        """Send the oldest unconfirmed batches to `follower` again."""
        stream = self._streams.get(follower)
        if stream is None:
            return
        stream.resend_at_ms = step.now_ms + self._resend_ms if stream.batches else NEVER
        stream.resent_index = previous = size = 0
        for batch, entries in stream.batches:
            if size >= MAX_RESEND_BYTES:
                stream.resent_index = previous
                break
            message = Replicate(
                self._members_version, self._view_number, previous, batch.index, entries, []
            )
            batch.take_back_forwarded()
            step.send.append((follower, message))
            previous, size = batch.index, size + sum(map(_size, entries))

    def has_confirmed(self, follower: str, index: int) -> bool:
        """Return whether `follower` has logged all of its batches up to `index`."""
        stream = self._streams.get(follower)
        return stream is None or not stream.batches or stream.batches[0][0].index > index

    def is_confirmed(self, index: int) -> bool:
        """Return whether all followers have logged their batches up to `index`."""
        return all(self.has_confirmed(follower, index) for follower in self._streams)

    @property
    def is_drained(self) -> bool:
        """Whether every write is confirmed."""
        return not any(stream.batches for stream in self._streams.values())

    def tick(self, step: Step) -> None:
        """Resend to the followers that have confirmed nothing for one resend interval."""
        for follower, stream in self._streams.items():
            if stream.resend_at_ms <= step.now_ms:
                self.resend(step, follower)


def _size(entry: LogEntry) -> int:
    """Estimate the encoded size of `entry`. A key and an idempotency key add about 1 KB at most."""
    value = entry.record and entry.record.value
    result = entry.outcome and entry.outcome.value
    return ENTRY_OVERHEAD_BYTES + len(value or b"") + len(result or b"")
