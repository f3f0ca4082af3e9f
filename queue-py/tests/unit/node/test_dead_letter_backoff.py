"""Tests of the retry delay for moving dead letters."""

from itertools import accumulate

from message_queue.node.partition.dead_letters import next_pause_s


def test_backoff_grows_for_full_queue_but_not_for_missing_owner() -> None:
    """The delay grows after a 429 (full queue), but not after a 503 (no owner).

    A request that fails with 503 has already waited nearly two seconds for the target queue to get
    an owner. Backing off further would only stall a large move after the owner is back.
    """
    no_owner_delays = accumulate([503] * 20, next_pause_s, initial=0.1)
    assert max(no_owner_delays) == 0.1
    queue_full_delays = list(accumulate([429] * 20, next_pause_s, initial=0.1))
    assert queue_full_delays == sorted(queue_full_delays)
    assert queue_full_delays[-1] == 5.0
    assert next_pause_s(5.0, 503) == 0.1
