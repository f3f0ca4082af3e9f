"""Tests for cluster time: its rate, jumps, and time missed while nodes were stopped."""

from message_queue.core.messages import ClockRecord, Heartbeat
from message_queue.core.replication import ReplicationConfig, Replicator
from message_queue.core.replication.clock import (
    COARSEST_TICK_MS,
    MAX_STEP_MS,
    MIN_JUMP_MS,
    MIN_VALID_WALL_MS,
    ClusterClock,
    estimate_downtime_ms,
)

START_MS = 1_000_000


def make_replicator() -> Replicator:
    config = ReplicationConfig(
        node=0, nodes=2, incarnation=1, preference=((0, 1),), fresh=False, seed=1, wall_ms=START_MS
    )
    return Replicator(config, {}, START_MS, 0)


def heartbeat(number: int, cluster_ms: int) -> tuple[Heartbeat, ...]:
    return (Heartbeat(number, 1, cluster_ms, (), (), 1, ()),)


def test_synchronized_peers_do_not_speed_up_time() -> None:
    core = make_replicator()
    for round_ms in range(200, 10_001, 200):
        # The heartbeat arrives between two ticks, when the local reading is already stale.
        core.tick(round_ms - 80)
        effects = core.receive_all(1, 1, heartbeat(round_ms, START_MS + round_ms), round_ms)
        assert effects.jumped_ms == 0
        assert core.cluster_ms(round_ms) == START_MS + round_ms


def test_sub_millisecond_phase_differences_do_not_speed_up_time() -> None:
    clocks = [ClusterClock(START_MS, 0) for _ in range(3)]
    phases_us = (0, 300, 600)
    for now_us in range(0, 1_000_000, 100):
        for clock, phase_us in zip(clocks, phases_us, strict=True):
            clock.advance((now_us + phase_us) // 1_000)
        # Every clock immediately observes every other one.
        for clock in clocks:
            for peer_clock in clocks:
                clock.observe(peer_clock.ms)
    assert all(clock.ms - START_MS <= 1_000 for clock in clocks)


def test_coarse_clocks_do_not_speed_up_time() -> None:
    clocks = [ClusterClock(START_MS, 0) for _ in range(3)]
    for now_ms in range(0, 60_000, 47):
        for clock, phase_ms in zip(clocks, (0, 5, 11), strict=True):
            clock.advance(int(now_ms - (now_ms + phase_ms) % 15.625))
        for clock in clocks:
            clock.observe(max(peer_clock.ms for peer_clock in clocks))
    assert all(clock.ms - START_MS <= 60_000 for clock in clocks)


def test_jumps_are_reported_once_and_small_ones_accumulate() -> None:
    core = make_replicator()
    assert core.receive_all(1, 1, heartbeat(1, START_MS + 5_001), 0).jumped_ms == 5_000
    assert core.tick(10).jumped_ms == 0
    jumps = [
        core.receive_all(
            1, 1, heartbeat(2 + n, START_MS + 5_011 + COARSEST_TICK_MS + n), 10
        ).jumped_ms
        for n in range(1, MIN_JUMP_MS + 1)
    ]
    assert jumps == [0] * (MIN_JUMP_MS - 1) + [MIN_JUMP_MS]


def test_paused_node_catches_up_and_first_reading_is_not_a_jump() -> None:
    clock = ClusterClock(0, 0)
    clock.observe(START_MS + 1)
    assert clock.take_jump() == 0
    clock.advance(10_000)
    assert clock.ms == START_MS + MAX_STEP_MS
    clock.observe(START_MS + 10_001)
    assert clock.take_jump() == 10_000 - MAX_STEP_MS
    clock.observe(START_MS)
    assert clock.ms == START_MS + 10_000


# Missed time

HOUR_MS = 3_600_000


def test_missed_time_needs_a_majority() -> None:
    for missed_times, expected_ms in (
        ((HOUR_MS, HOUR_MS, HOUR_MS), HOUR_MS),
        ((HOUR_MS, HOUR_MS, 0), HOUR_MS),
        ((1000 * HOUR_MS, HOUR_MS, 0), HOUR_MS),
        ((1000 * HOUR_MS, 0, 0), 0),
    ):
        clocks = [ClusterClock(START_MS, 0, missed_ms) for missed_ms in missed_times]
        for clock in clocks:
            clock.apply_missed_time(
                [peer_clock.uncapped_ms for peer_clock in clocks if peer_clock is not clock], 2
            )
        latest = max(clock.ms for clock in clocks)
        for clock in clocks:
            clock.observe(latest)
            assert abs(clock.ms - START_MS - expected_ms) <= 2


def test_missed_time_is_ignored_with_too_few_peers() -> None:
    clock = ClusterClock(START_MS, 0, HOUR_MS)
    clock.apply_missed_time([START_MS + HOUR_MS], 3)
    assert clock.ms == START_MS


def test_time_passes_while_whole_cluster_is_suspended() -> None:
    """The gap is reported as a jump, so that consumer leases keep their remaining time."""
    core = make_replicator()
    core.tick(10)
    effects = core.tick(HOUR_MS)
    assert core.cluster_ms(HOUR_MS) == START_MS + MAX_STEP_MS + 10
    resumed_peer_heartbeat = Heartbeat(
        1, 1, START_MS + MAX_STEP_MS + 10, (), (), 1, (), START_MS + HOUR_MS
    )
    effects = core.receive_all(1, 1, (resumed_peer_heartbeat,), HOUR_MS)
    effects = core.tick(HOUR_MS + 10)
    assert core.cluster_ms(HOUR_MS + 10) - START_MS - HOUR_MS in range(-1, 11)
    assert HOUR_MS - MAX_STEP_MS - 30 <= effects.jumped_ms <= HOUR_MS - MAX_STEP_MS


def test_stopped_time_is_bounded_by_both_clocks() -> None:
    record = ClockRecord(5, monotonic_ms=10 * HOUR_MS, wall_ms=MIN_VALID_WALL_MS + HOUR_MS)

    def stopped_hours(monotonic_h: float, wall_h: float, *, alone: bool = False) -> float:
        now_ms = int(monotonic_h * HOUR_MS), int(MIN_VALID_WALL_MS + wall_h * HOUR_MS)
        return estimate_downtime_ms(record, *now_ms, alone=alone) / HOUR_MS

    assert stopped_hours(12, 3) == 2
    assert stopped_hours(12, 1000) == 2, "the wall clock jumped ahead"
    assert stopped_hours(12, -1000) == 0, "the wall clock jumped back"
    assert stopped_hours(1000, 3) == 2, "the disk moved to another machine"
    # After a reboot, only the wall clock is available, and a majority must confirm it later.
    assert stopped_hours(0.5, 9) == 8
    assert stopped_hours(0.5, 9, alone=True) == 0.5
    assert (
        estimate_downtime_ms(ClockRecord(5), HOUR_MS, MIN_VALID_WALL_MS + HOUR_MS, alone=False) == 0
    )
    unset_wall_clock = ClockRecord(5, monotonic_ms=HOUR_MS, wall_ms=HOUR_MS)
    assert estimate_downtime_ms(unset_wall_clock, 1, MIN_VALID_WALL_MS + HOUR_MS, alone=False) == 0
