"""The order that every protocol message carries.

A *number* packs (home epoch, transaction counter) into one integer, so that `<` is the order of the
home's decisions, also across its restarts. Numbers of different homes are never compared: a key has
one home at a time, and who hears of a new one begins a new request.

An epoch is at least the tenths of a second since 2020, and the counter has room for 500 million
transactions in each of them: so a member whose disk was emptied begins above all that it ever was.
If its clock is behind it does not, and its peers refuse it (transport/peers.py).
"""

EPOCH_SHIFT = 29


def first_number(epoch: int) -> int:
    """The number below every transaction of `epoch`."""
    return epoch << EPOCH_SHIFT


def epoch_of(number: int) -> int:
    """The home's epoch (its durable start counter) in which `number` was given out."""
    return number >> EPOCH_SHIFT


def counter_of(number: int) -> int:
    """The transaction's place within its epoch."""
    return number & ((1 << EPOCH_SHIFT) - 1)
