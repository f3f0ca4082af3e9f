"""Views of the sets of LSNs that only tests need."""

from message_queue.core.sequence_sets import Intervals, SequenceSet


def list_lsns(lsns: SequenceSet) -> list[tuple[int, int]]:
    """Return every LSN as (epoch, seq) in ascending order."""
    return [(epoch, seq) for epoch, first, last in lsns.runs() for seq in range(first, last + 1)]


def highest_seq(context: Intervals, epoch: int) -> int:
    """Return the highest sequence number of an epoch, or 0 if it has none."""
    return max((last for span_epoch, _, last in context.spans() if span_epoch == epoch), default=0)
