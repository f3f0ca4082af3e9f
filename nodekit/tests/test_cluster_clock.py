"""Tests of cluster time on simulated machines whose clocks step, stop and restart."""

import os
import random
from itertools import permutations
from pathlib import Path
from unittest import mock

import pytest

from nodekit.peers.clock_file import FILE_NAME, load_clock_record
from nodekit.peers.cluster_clock import (
    SAVE_INTERVAL_S,
    STEP_DELAY_S,
    ClockRecord,
    ClusterClock,
    ClusterReading,
    HostClocks,
    PendingStep,
)

pytestmark = pytest.mark.full

NOON_MS = 1_800_000_000_000
HOUR_MS = 3_600_000
STEP_DELAY_MS = int(STEP_DELAY_S * 1000)
SEEDS = range(int(os.environ.get("SIM_SEEDS", "30")))


class Machine(HostClocks):
    """A machine that runs one node. Its wall clock is wrong by `error_ms`."""

    def __init__(self, world: World, error_ms: int) -> None:
        self.world, self.error_ms = world, error_ms
        self.booted_ms, self.boot_count = world.true_ms - 50_000, 1
        self.tick_ms, self.phase_ms = 1.0, 0  # Of the monotonic clock.
        self.stored: ClockRecord | None = None
        self.start()

    def wall_ms(self) -> float:
        return self.world.true_ms + self.error_ms

    def monotonic_ms(self) -> float:
        uptime_ms = self.world.true_ms - self.booted_ms
        return uptime_ms - (uptime_ms + self.phase_ms) % self.tick_ms

    def boot_id(self) -> str:
        return str(self.boot_count)

    def start(self, *, reboot: bool = False) -> None:
        if reboot:
            self.booted_ms, self.boot_count = self.world.true_ms, self.boot_count + 1
        self.clock = ClusterClock(self.stored, host=self)
        self.clock.has_changed = mock.Mock(set=self.save)
        self.save()

    def save(self) -> None:
        self.stored = self.clock.record()

    @property
    def ahead_ms(self) -> int:
        """The node's cluster time minus the true time."""
        return self.clock.now_ms() - self.world.true_ms


class World:
    """A cluster that is in use, with one machine for each initial error of a wall clock."""

    def __init__(self, *errors_ms: int) -> None:
        self.true_ms = NOON_MS
        self.machines = [Machine(self, error_ms) for error_ms in errors_ms]
        self.machines[0].clock.mark_in_use()
        self.run(3000)

    def run(self, duration_ms: int, *machines: Machine) -> None:
        """Let some machines, or by default all, run and exchange readings."""
        running = machines or self.machines
        for _ in range(duration_ms // 1000):
            for sender, receiver in permutations(running, 2):
                receiver.clock.observe(sender, sender.clock.reading())
            self.true_ms += 1000
            for machine in running:
                machine.clock.tick()
                machine.save()

    def ahead_ms(self) -> set[int]:
        return {machine.ahead_ms for machine in self.machines}


@pytest.mark.parametrize("seed", SEEDS)
def test_time_is_a_duration_under_steps_restarts_and_delayed_readings(seed: int) -> None:
    rng = random.Random(seed)
    world = World(*(rng.choice((0, HOUR_MS, -HOUR_MS)) for _ in range(rng.choice((2, 3, 5)))))
    (initial_ms,) = world.ahead_ms()
    in_flight: list[tuple[Machine, Machine, ClusterReading]] = []
    reliable = rng.choice(world.machines)  # Its wall clock never steps, and it is never cut off.
    for _ in range(150):
        machine = rng.choice(world.machines)
        peer = rng.choice([other for other in world.machines if other is not machine])
        match rng.choice(("step", "restart", "reboot", "wipe", "restart_all", "wait")):
            case "step" if machine is not reliable:
                machine.error_ms = rng.randint(-100 * HOUR_MS, 100 * HOUR_MS)
            case "restart" | "reboot" | "wipe" as fault:
                machine.stored = None if fault == "wipe" else machine.stored
                for _ in range(rng.randint(1, 2)):  # It may restart again before it meets a peer.
                    world.true_ms += rng.randint(0, 60_000)
                    machine.start(reboot=fault == "reboot")
                    world.run(rng.randint(0, 3000), machine)
                peer.clock.observe(machine, machine.clock.reading())  # The handshake.
                machine.clock.observe(peer, peer.clock.reading())
            case "restart_all":
                world.true_ms += rng.randint(0, HOUR_MS)
                for each in world.machines:
                    each.start()
                in_flight.clear()  # Readings do not outlive their connections.
                world.run(6000)
            case _:
                world.run(rng.choice((1000,) * 30 + (STEP_DELAY_MS + 5000,)))
        in_flight.append((machine, peer, machine.clock.reading()))
        if rng.random() < 0.9:
            sender, receiver, reading = in_flight.pop(rng.randrange(len(in_flight)))
            receiver.clock.observe(sender, reading)
        assert world.ahead_ms() == {initial_ms}


def test_reboot_of_all_machines_counts_the_downtime() -> None:
    world = World(0, 0)
    world.true_ms += HOUR_MS
    for machine in world.machines:
        machine.start(reboot=True)
    world.run(2000)
    assert world.ahead_ms() == {0}


@pytest.mark.parametrize("size", [1, 2])
def test_time_does_not_go_back_after_a_crash_and_a_reboot_with_an_early_clock(size: int) -> None:
    world = World(*[0] * size)
    world.true_ms += int(SAVE_INTERVAL_S * 1000) - 1
    for machine in world.machines:
        machine.error_ms = -HOUR_MS
        machine.start(reboot=True)
    world.run(2000)
    assert min(world.ahead_ms()) >= 0


def test_outdated_node_that_starts_first_cannot_set_its_peer_back() -> None:
    world = World(0, 0)
    outdated, current = world.machines
    world.run(100_000, current)
    outdated.error_ms = -HOUR_MS
    outdated.start(reboot=True)
    world.run(5000, outdated)
    current.start(reboot=True)
    world.run(3000)
    assert min(world.ahead_ms()) >= -5000  # Only the downtime of `current` is lost.


@pytest.mark.parametrize("size", [1, 3])
def test_lasting_step_of_all_wall_clocks_is_followed_once(size: int) -> None:
    world = World(*[0] * size)
    for machine in world.machines:
        machine.booted_ms += HOUR_MS  # A hypervisor has stopped the monotonic clocks.
    world.true_ms += HOUR_MS
    world.run(STEP_DELAY_MS - 5000)
    assert world.ahead_ms() == {-HOUR_MS}
    world.run(2 * STEP_DELAY_MS)
    assert world.ahead_ms() == {0}


@pytest.mark.parametrize("size", [1, 2, 3])
@pytest.mark.parametrize("reboot", [False, True])
def test_step_is_followed_although_the_nodes_keep_restarting(size: int, reboot: bool) -> None:
    world = World(*[0] * size)
    for machine in world.machines:
        machine.booted_ms += HOUR_MS
    world.true_ms += HOUR_MS
    for number in range(11):
        world.true_ms += 10_000
        for machine in world.machines:
            machine.start(reboot=reboot and number > 0)
            machine.clock.tick()  # It has no peer yet.
        world.run(50_000)
        assert world.ahead_ms() == {-HOUR_MS if number < 10 else 0}


def test_node_with_an_empty_directory_does_not_cancel_a_step() -> None:
    world = World(0, 0, 0)
    for machine in world.machines:
        machine.booted_ms += HOUR_MS
    world.true_ms += HOUR_MS
    world.machines[1].stored = None
    world.machines[1].start()
    world.run(STEP_DELAY_MS + 5000)
    assert world.ahead_ms() == {0}


@pytest.mark.parametrize("coarse_count", [1, 3])
def test_coarse_clocks_do_not_speed_up_time(coarse_count: int) -> None:
    world, rng = World(0, 0, 0), random.Random(0)
    for machine, phase_ms in zip(world.machines[:coarse_count], (0, 5, 11), strict=False):
        machine.tick_ms, machine.phase_ms = 15.625, phase_ms
    for _ in range(3600):
        world.true_ms += rng.randrange(16)
        world.run(1000)
    assert all(-16 <= ahead_ms <= 0 for ahead_ms in world.ahead_ms())


def test_node_that_is_cut_off_does_not_follow_its_own_step() -> None:
    world = World(0, 0)
    world.machines[0].error_ms = HOUR_MS
    world.run(2 * STEP_DELAY_MS, world.machines[0])
    assert world.ahead_ms() == {0}


def test_clients_see_unix_time_once_a_wrong_first_clock_is_corrected() -> None:
    world = World(-HOUR_MS, 0)
    world.machines[0].error_ms = 0
    world.run(2 * STEP_DELAY_MS)
    assert world.ahead_ms() == {-HOUR_MS}
    for machine in world.machines:
        assert machine.clock.to_unix_ms(machine.clock.now_ms()) == world.true_ms
        assert machine.clock.to_unix_ms(0) == machine.clock.to_local_ms(0) == 0


def test_stored_format_is_read(tmp_path: Path) -> None:
    (tmp_path / FILE_NAME).write_text(
        '{"time_ms":5,"floor_ms":4,"wall_ms":3,"monotonic_ms":2,"boot_id":"b","is_in_use":true}'
    )
    assert load_clock_record(tmp_path) == ClockRecord(5, 4, 3, 2, "b", True)


def test_stored_format_with_a_pending_step_is_read() -> None:
    record = load_clock_record(Path(__file__).with_name("fixtures"))
    assert record == ClockRecord(5, 4, 3, 2, "b", True, 6, PendingStep(1, 7))


@pytest.mark.parametrize("content", [b"", b"\xff", b"[]", b'{"time_ms":1e400}'])
def test_unusable_file_is_ignored(content: bytes, tmp_path: Path) -> None:
    (tmp_path / FILE_NAME).write_bytes(content)
    assert load_clock_record(tmp_path) is None
