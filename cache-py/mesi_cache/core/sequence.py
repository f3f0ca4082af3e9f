"""Sequence numbers, which order the decisions of a home.

A sequence number packs the home's epoch and a transaction counter into one integer. `<` thus orders
decisions even across restarts. Numbers from different homes are never compared: a key has one home
at a time, and a cache starts a new request when the home changes.

A line records the number of its grant, and a pending request records the highest number that was
invalidated meanwhile. An `Inv` or `Put` with a lower number than the current copy's is ignored.

An epoch is at least the number of tenths of a second since 2020, and the counter allows 500 million
transactions per epoch. A member that has lost its disk therefore still starts above all of its
earlier numbers. If that member's clock is behind, its peers reject it (see `transport/peers.py`).
"""

EPOCH_SHIFT = 29


def first_sequence(epoch: int) -> int:
    """Return the sequence number that precedes every transaction of `epoch`."""
    return epoch << EPOCH_SHIFT


def epoch_of(sequence: int) -> int:
    """Return the epoch in which `sequence` was assigned."""
    return sequence >> EPOCH_SHIFT


def counter_of(sequence: int) -> int:
    """Return the position of `sequence` within its epoch."""
    return sequence & ((1 << EPOCH_SHIFT) - 1)
