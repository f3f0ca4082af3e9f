"""Delaying and merging of the appends for spare followers.

A commit needs only a majority. A follower that the last commit did not need is *spare* (see
`core/replication/leader.py`). While commits succeed without it, its appends wait here. It then
receives many batches in one frame, syncs once for all of them, and handles each partition once.

To the replication protocol, this looks like a slow link. It resembles the thrifty mode of EPaxos
(Moraru et al. 2013).

A node has the same spare followers for all partitions that can commit without them. Their appends
have a buffer of their own, because forwarded requests would otherwise flush them early.
"""

import asyncio
from collections.abc import Callable, Container, Iterator, Sequence
from typing import Final

from message_queue.core.messages import (
    Append,
    AppendReply,
    LogEntry,
    PeerMessage,
    count_put_bytes,
    last_seq,
)

CHECK_INTERVAL_S: Final = 0.01
"""An append that stays uncommitted for a whole interval is sent, because it may need the spare.

If the other follower stalls, one commit thus waits for one or two intervals, and the followers then
swap roles. A follower that is slower by less than that usually keeps its role until a pause.
"""
MAX_CHECKS: Final = 5
"""No append is delayed for more than this many intervals."""
MAX_DELAYED_BYTES: Final = 256 * 1024
"""Batching gains nothing beyond this size, which is well within the leader's resend window."""
RECORD_BYTES: Final = 64
"""The size that each record counts in addition to its body. It limits the number of records."""

type Outgoing = tuple[int, PeerMessage]
"""A message and the position of its recipient."""


class SpareBuffer:
    """The path from the replication core to the peers, which delays appends to spare followers.

    Args:
        send: Sends messages immediately.
        is_committed: Returns whether a majority has stored an append.
    """

    def __init__(
        self, send: Callable[[Sequence[Outgoing]], None], is_committed: Callable[[Append], bool]
    ) -> None:
        self._send = send
        self._is_committed = is_committed
        self._loop = asyncio.get_running_loop()
        self._delayed: dict[int, list[Append]] = {}
        """The appends for each peer, oldest first."""
        self._delayed_bytes = 0
        self._recent: dict[int, Append] = {}
        """Each partition's newest append that was delayed since the last check."""
        self._due: dict[int, Append] = {}
        """The same for the interval before the last check. These must commit by the next one."""
        self._checks = 0
        self._timer: asyncio.TimerHandle | None = None

    def send(self, messages: Sequence[Outgoing], spare: Container[int]) -> None:
        """Send the messages of one core step, except for the appends to `spare` peers.

        Only an `AppendReply` may overtake delayed appends, because it concerns a partition that the
        recipient leads. Any other message is preceded by them.
        """
        delayed = self._delayed
        urgent: list[Outgoing] = []
        for outgoing in messages:
            peer, message = outgoing
            if type(message) is Append and peer in spare:
                delayed.setdefault(peer, []).append(message)
                self._recent[message.partition] = message
                records = last_seq(message.entries[-1]) + 1 - message.entries[0].seq
                self._delayed_bytes += count_put_bytes(message) + RECORD_BYTES * records
                continue
            if peer in delayed and type(message) is not AppendReply:
                urgent += [(peer, append) for append in merge_appends(delayed.pop(peer))]
            urgent.append(outgoing)
        self._send(urgent)
        if not delayed:
            if self._timer is not None:
                self._reset()
        elif self._delayed_bytes >= MAX_DELAYED_BYTES:
            self._flush()
        elif self._timer is None:
            self._schedule_check()

    def _schedule_check(self) -> None:
        self._due, self._recent = self._recent, {}
        self._timer = self._loop.call_later(CHECK_INTERVAL_S, self._check)

    def _check(self) -> None:
        """Send the delayed appends if a commit is overdue, or if they have waited long enough."""
        self._checks += 1
        if self._checks < MAX_CHECKS and all(map(self._is_committed, self._due.values())):
            self._schedule_check()
        else:
            self._flush()

    def _flush(self) -> None:
        messages: list[Outgoing] = [
            (peer, append)
            for peer, appends in self._delayed.items()
            for append in merge_appends(appends)
        ]
        self._reset()
        self._send(messages)

    def _reset(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._delayed, self._recent, self._due = {}, {}, {}
        self._delayed_bytes = self._checks = 0


def merge_appends(appends: Sequence[Append]) -> Iterator[Append]:
    """Combine the appends of each partition, as far as their sequence numbers are consecutive."""
    merged: dict[tuple[int, int], list[LogEntry]] = {}
    for append in appends:
        key = append.partition, append.epoch
        entries = merged.get(key)
        if entries is not None and last_seq(entries[-1]) + 1 == append.entries[0].seq:
            entries += append.entries
            continue
        if entries is not None:
            yield Append(*key, tuple(entries))
        merged[key] = list(append.entries)
    for key, entries in merged.items():
        yield Append(*key, tuple(entries))
