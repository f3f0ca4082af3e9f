"""The checker for the messages that one subscriber of a topic has received."""

from collections import Counter
from collections.abc import Mapping, Sequence


def check_subscriber(outcomes: Mapping[int, str], received: Sequence[int]) -> None:
    """Assert that each confirmed message arrived exactly once and in order, and no rejected one.

    Args:
        outcomes: "ok", "fail" or "unknown" for each message that matches the subscriber's filter.
            One client published the messages in ascending order, one request at a time.
        received: The messages in the subscriber's queue, in order.
    """
    counts = Counter(received)
    for number, outcome in outcomes.items():
        count = counts.pop(number, 0)
        allowed = {"ok": (1,), "fail": (0,), "unknown": (0, 1)}[outcome]
        assert count in allowed, f"the publish of {number} was {outcome}, but {count} copies exist"
    assert not counts, f"never published, or excluded by the filter: {sorted(counts)}"
    confirmed = [number for number in received if outcomes[number] == "ok"]
    assert confirmed == sorted(confirmed), f"order lost: {confirmed}"
