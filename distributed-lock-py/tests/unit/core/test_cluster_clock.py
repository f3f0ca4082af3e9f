"""Tests of cluster time, which advances only on a leader (guarantee 8 in docs/guarantees.md).

`start_leading` takes the cluster time to resume from and the node's local time. `observe` takes the
local time and returns the cluster time.
"""

from hypothesis import given, settings
from hypothesis import strategies as st

from lock_manager.core.cluster_clock import MAX_STEP_MS, ClusterClock


def test_time_advances_only_while_leading() -> None:
    clock = ClusterClock()
    assert clock.observe(1_000) == 0
    clock.start_leading(5_000, 1_000)
    assert clock.observe(1_300) == 5_300
    clock.stop_leading()
    assert clock.observe(9_000) == 5_300
    clock.start_leading(5_310, 9_000)
    assert clock.observe(9_010) == 5_320


def test_long_pause_counts_as_one_maximum_step() -> None:
    clock = ClusterClock()
    clock.start_leading(0, 0)
    assert clock.observe(3_600_000) == MAX_STEP_MS
    assert clock.observe(3_600_100) == MAX_STEP_MS + 100


def test_older_timestamp_does_not_set_clock_back() -> None:
    clock = ClusterClock()
    clock.start_leading(500, 50)
    clock.advance_to(700)
    clock.advance_to(600)
    assert clock.observe(60) == 710


def test_new_leadership_discards_unshared_time() -> None:
    clock = ClusterClock()
    clock.start_leading(0, 0)
    assert clock.observe(400) == 400
    clock.stop_leading()
    clock.start_leading(150, 500)
    assert clock.observe(510) == 160


@settings(deadline=None)
@given(
    st.lists(
        st.tuples(st.sampled_from(["lead", "follow", "receive", "observe"]), st.integers(0, 10_000))
    )
)
def test_time_never_decreases_within_a_leadership(steps: list[tuple[str, int]]) -> None:
    clock = ClusterClock()
    previous_ms = 0
    for step, value in steps:
        match step:
            case "lead":
                clock.start_leading(value, value)
                previous_ms = value
            case "follow":
                clock.stop_leading()
            case "receive":
                clock.advance_to(value)
            case _:
                clock.observe(value)
        assert clock.now_ms >= previous_ms
        previous_ms = clock.now_ms
