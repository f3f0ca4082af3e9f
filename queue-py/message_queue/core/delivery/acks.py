"""The evaluation of acks, nacks and extensions: which message an ID means, and the verdict."""

import re
from collections.abc import Callable, Iterator, Sequence
from fnmatch import fnmatchcase

from message_queue.core.delivery.epoch_tags import NEVER_ISSUED, EpochTags
from message_queue.core.delivery.message import DONE, Verdict
from message_queue.core.delivery.moved import MovedMessages
from message_queue.core.delivery.partition_queues import PartitionQueues
from message_queue.core.delivery.results import AckVerdicts, AllAcked, MissingReceipt, Result
from message_queue.core.ids import untag_lsn
from message_queue.core.operations import QueuePatterns, Settle, SettledRuns, SettleRuns

type AckResult = tuple[Result, list[tuple[int, int]]]
"""The result of an ack, and the (first, last) spans of the messages that are now SETTLING."""
_ONE_ACKED = AllAcked(1)


class AckHandler:
    """The part of the delivery machine that decides the outcome of each ack.

    `covers` returns whether an LSN was ever issued.
    """

    def __init__(
        self, queues: PartitionQueues, tags: EpochTags, covers: Callable[[int], bool]
    ) -> None:
        self.moved = MovedMessages()
        self._queues = queues
        self._tags = tags
        self._covers = covers

    def resolve(self, tagged_lsn: int, patterns: QueuePatterns) -> int:
        """Return the LSN that an ID refers to, or an unused LSN if the caller may not use it."""
        lsn = self._tags.resolve(tagged_lsn)
        if patterns is None:
            return lsn
        queue = self._queues.table.queue_of(lsn)
        return lsn if queue is None or matches_any(queue, patterns) else lsn + NEVER_ISSUED

    def settle_messages(self, op: Settle) -> AckResult:
        """Ack individual messages, or none of them if a grouped message lacks its receipt.

        Without a receipt, a consumer whose lease has expired could release a group's next message
        while another consumer still processes this one.
        """
        leases, count = self._queues.leases, len(op.lsns)
        if op.queues is None:
            lsns = list(map(self._tags.resolve, op.lsns))
        else:
            lsns = [self.resolve(lsn, op.queues) for lsn in op.lsns]
        if None in op.receipts:
            for tagged_lsn, lsn, receipt in zip(op.lsns, lsns, op.receipts, strict=False):
                entry = self._queues.table.entries.get(lsn)  # Every grouped message has an entry.
                if receipt is None and entry is not None and entry.group is not None:
                    return MissingReceipt(op.partition, tagged_lsn), []
        if op.is_dry_run:
            return AckVerdicts([]), []
        if count == len(op.receipts) and leases.settle_leased(lsns, op.receipts):
            if count == 1:
                return _ONE_ACKED, [(lsns[0], lsns[0])]
            return AllAcked(count), [(lsn, lsn) for lsn in lsns]
        verdicts: list[tuple[Verdict, int]] = []
        settling: list[tuple[int, int]] = []
        for first, last, receipt in _group_by_receipt(lsns, op.receipts):
            for low, high, verdict in leases.settle_span(first, last, receipt, op.require_lease):
                match self._refine(low, verdict):
                    case Verdict.DONE | Verdict.SETTLING:
                        # A message that is already SETTLING is acked again, so that this result
                        # also waits for a commit.
                        verdicts.append((DONE, high - low + 1))
                        settling.append((low, high))
                    case Verdict.UNKNOWN:
                        verdicts.append((DONE if self._covers(low) else Verdict.UNKNOWN, 1))
                    case rejection:
                        verdicts.append((rejection, high - low + 1))
        return AckVerdicts(verdicts), settling

    def settle_runs(self, op: SettleRuns) -> AckResult:
        """Ack whole deliveries."""
        overtaken: list[int] = []
        unknown: list[int] = []
        settling: list[tuple[int, int]] = []
        for run in op.runs:
            first = self._tags.resolve(run.first)
            if op.queues is not None and any(
                self.resolve(run.first + offset, op.queues) != first + offset
                for offset in range(run.count)
            ):
                first += NEVER_ISSUED
            to_tagged = run.first - first
            last = first + run.count - 1
            for low, high, verdict in self._queues.leases.settle_span(first, last, run.receipt):
                match self._refine(low, verdict):
                    case Verdict.DONE | Verdict.SETTLING:
                        settling.append((low, high))
                    case Verdict.UNKNOWN:
                        unknown += [] if self._covers(low) else [low + to_tagged]
                    case _:
                        overtaken += range(low + to_tagged, high + to_tagged + 1)
        failed = [untag_lsn(lsn) for lsn in overtaken + unknown]
        lsns = tuple([lsn for lsn, _ in failed])
        result = SettledRuns(
            sum([run.count for run in op.runs]) - len(failed),
            lsns[: len(overtaken)],
            lsns[len(overtaken) :],
            tuple([tag for _, tag in failed]),
        )
        return result, settling

    def _refine(self, lsn: int, verdict: Verdict) -> Verdict:
        """Distinguish moved messages from others that are not held.

        Both of these verdicts always apply to a single message instead of a span.
        """
        return Verdict.MOVED if verdict is Verdict.UNKNOWN and lsn in self.moved else verdict


def matches_any(queue: str, patterns: Sequence[str]) -> bool:
    """Return whether a queue's name matches one of a token's patterns."""
    # Only `*` is a wildcard, so the other special characters of `fnmatch` are escaped.
    return any(fnmatchcase(queue, re.sub(r"[?[]", r"[\g<0>]", pattern)) for pattern in patterns)


def _group_by_receipt(
    lsns: Sequence[int], receipts: Sequence[str | None]
) -> Iterator[tuple[int, int, str | None]]:
    """Yield (first, last, receipt) for each run of consecutive LSNs with the same receipt."""
    first, last, receipt = -1, -2, None  # No run has started, and no LSN can follow -2.
    for lsn, next_receipt in zip(lsns, receipts, strict=False):
        if lsn != last + 1 or next_receipt != receipt:
            if first >= 0:
                yield first, last, receipt
            first, receipt = lsn, next_receipt
        last = lsn
    if first >= 0:
        yield first, last, receipt
