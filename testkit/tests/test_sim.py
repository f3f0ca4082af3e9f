"""Tests for the simulator: determinism, replay, and the disk, network and fault models."""

import os
import subprocess
import sys
from pathlib import Path
from random import Random
from typing import Any

import pytest

from testkit.sim import (
    PERFECT,
    TIMED_OUT,
    Clock,
    Coverage,
    Damaged,
    Disk,
    DiskSettings,
    Faults,
    LinkSettings,
    Network,
    Scenario,
    SimFailure,
    World,
    run,
    run_many,
    scenarios,
    seeds,
)
from testkit.sim.__main__ import split_target
from testkit.tests.toy_sim import BUGGY, CORRECT, ToyHarness, ToyNode

pytestmark = pytest.mark.full

ROOT = Path(__file__).resolve().parents[2]
FAULT_KINDS = (
    "vanish",
    "blackhole",
    "partial",
    "loss",
    "crash",
    "stop",
    "pause",
    "partition",
    "isolate",
    "one_way",
    "power_cut",
    "sync_failure",
)


def test_correct_node_survives_every_kind_of_fault() -> None:
    coverage = run_many(CORRECT, seeds(60))
    for kind in (*FAULT_KINDS, "wall_jump"):
        coverage.require("fault_" + kind, 5)
    for name in ("starts", "timeouts", "messages", "halts", "net_cut", "net_dropped"):
        coverage.require(name, 5)
    coverage.require("net_reordered", 1)
    coverage.require("net_duplicated", 1)


def test_reply_before_sync_is_caught_and_replayable() -> None:
    with pytest.raises(SimFailure, match="lost an acknowledged increment") as first_run:
        run_many(BUGGY, range(60))
    failure = first_run.value
    assert f"seed {failure.seed}" in str(failure)
    assert "CRASH" in failure.report
    with pytest.raises(SimFailure) as replay:
        run(BUGGY, failure.seed)
    assert str(replay.value) == str(failure)


def test_run_is_independent_of_process_and_hash_seed() -> None:
    program = (
        "from testkit.sim import run; from testkit.tests.toy_sim import CORRECT;"
        "print([run(CORRECT, seed, fingerprint=True).fingerprint for seed in range(4)])"
    )
    outputs = {
        subprocess.run(
            [sys.executable, "-c", program],
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            check=True,
            capture_output=True,
            text=True,
        ).stdout
        for hash_seed in ("1", "2")
    }
    expected = [run(CORRECT, seed, fingerprint=True).fingerprint for seed in range(4)]
    assert outputs == {f"{expected}\n"}
    assert len(set(expected)) == 4


@pytest.mark.parametrize(
    ("text", "target", "name"),
    [
        ("lock", "lock", ""),
        ("lock:elections", "lock", "elections"),
        ("/a/sim.py:CORRECT", "/a/sim.py", "CORRECT"),
        ("Z:\\sim.py", "Z:\\sim.py", ""),
        ("Z:\\sim.py:CORRECT", "Z:\\sim.py", "CORRECT"),
        ("z:/a/sim.py:CORRECT", "z:/a/sim.py", "CORRECT"),
    ],
)
def test_split_target_handles_drive_letters(text: str, target: str, name: str) -> None:
    assert split_target(text) == (target, name)


def test_command_line_reports_failure_with_a_replay_command() -> None:
    def run_command(*arguments: str) -> subprocess.CompletedProcess[str]:
        toy = str(ROOT / "testkit" / "tests" / "toy_sim.py")
        return subprocess.run(
            [sys.executable, "-m", "testkit.sim", toy + arguments[0], *arguments[1:]],
            cwd=ROOT,
            capture_output=True,
            text=True,
            check=False,
        )

    passing = run_command(":CORRECT", "--seed", "3", "--verbose")
    assert passing.returncode == 0, passing.stderr
    assert "START      a 1" in passing.stdout
    failing = run_command(":BUGGY", "--seeds", "60")
    assert failing.returncode == 1
    assert "lost an acknowledged increment" in failing.stderr
    # The printed command must reproduce the failure unchanged.
    replay_line = failing.stderr.splitlines()[-1]
    assert replay_line.startswith("replay: python -m testkit.sim testkit/tests/toy_sim.py:"), (
        replay_line
    )
    replayed = subprocess.run(
        [sys.executable, *replay_line.split()[2:]],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert replayed.returncode == 1
    assert "lost an acknowledged increment" in replayed.stderr


def test_missing_coverage_fails() -> None:
    coverage = Coverage()
    coverage.hit("elections")
    coverage.require("elections")
    with pytest.raises(AssertionError, match="'races' occurred 0 times"):
        coverage.require("races")


# Disk


class DiskFixture:
    """A disk with its own clock.

    `events` holds a (token, succeeded) pair for each finished sync.
    """

    def __init__(self, seed: int = 0, **settings: Any) -> None:
        self.clock = Clock()
        self.events: list[tuple[Any, bool]] = []
        self.disk = Disk(
            self.clock,
            Random(seed),
            lambda token, ok: self.events.append((token, ok)),
            DiskSettings(**settings),
        )

    def run_until_idle(self) -> None:
        while self.clock.step():
            pass


def test_power_cut_keeps_synced_writes_and_a_prefix_of_the_rest() -> None:
    lengths = set()
    for seed in range(40):
        fixture = DiskFixture(seed, torn=0.0)
        for number in range(5):
            fixture.disk.append(number)
        fixture.disk.sync("five")
        fixture.run_until_idle()
        assert fixture.events == [("five", True)]
        for number in range(5, 10):
            fixture.disk.append(number)
        assert fixture.disk.log() == list(range(10))
        fixture.disk.crash(power=True)
        surviving = fixture.disk.log()
        assert surviving == list(range(len(surviving)))
        lengths.add(len(surviving))
    assert lengths == {5, 6, 7, 8, 9, 10}


def test_pending_sync_does_not_complete_after_crash() -> None:
    fixture = DiskFixture()
    fixture.disk.put("k", 1)
    fixture.disk.sync("late")
    assert fixture.events == []
    fixture.disk.crash(power=True)
    fixture.run_until_idle()
    assert fixture.events == [], "a crashed process must not receive sync completions"


def test_flushed_data_survives_crash_but_not_power_cut() -> None:
    survivals_by_power_cut = {False: 0, True: 0}
    for seed in range(40):
        for power in (False, True):
            fixture = DiskFixture(seed)
            fixture.disk.put("k", 1)
            fixture.disk.flush()
            fixture.disk.crash(power=power)
            survivals_by_power_cut[power] += fixture.disk.get("k", 0)
    assert survivals_by_power_cut[False] == 40
    assert 0 < survivals_by_power_cut[True] < 40


def test_first_lost_append_may_be_torn() -> None:
    outcomes = set()
    for seed in range(60):
        fixture = DiskFixture(seed, torn=0.5)
        fixture.disk.append(b"whole")
        fixture.disk.append(("not", "bytes"), "other")
        fixture.disk.crash(power=True)
        outcomes.add((tuple(fixture.disk.log()), tuple(fixture.disk.log("other"))))
    assert ((b"whole",), (Damaged("torn"),)) in outcomes
    assert any(log and log[0] != b"whole" and b"whole".startswith(log[0]) for log, _ in outcomes)


def test_atomic_disk_keeps_only_whole_transactions() -> None:
    outcomes = set()
    for seed in range(60):
        fixture = DiskFixture(seed, atomic=True)
        for base in (0, 10):
            fixture.disk.append(base)
            fixture.disk.append(base + 1)
            fixture.disk.sync(base)
        fixture.disk.append(99)
        fixture.disk.crash(power=True)
        outcomes.add(tuple(fixture.disk.log()))
    assert outcomes == {(), (0, 1), (0, 1, 10, 11)}


def test_failed_sync_is_reported_once_and_may_lose_writes() -> None:
    losses = 0
    for seed in range(40):
        fixture = DiskFixture(seed)
        fixture.disk.put("k", 1)
        fixture.disk.fail_next_sync()
        fixture.disk.sync("first")
        fixture.run_until_idle()
        fixture.disk.put("later", 2)
        fixture.disk.sync("second")
        fixture.run_until_idle()
        assert fixture.events == [("first", False), ("second", True)]
        fixture.disk.crash(power=True)
        assert fixture.disk.get("later") == 2
        losses += fixture.disk.get("k") is None
    assert 0 < losses < 40, "a later successful sync must not make the earlier write durable"


def test_corrupt_truncate_and_wipe() -> None:
    fixture = DiskFixture()
    fixture.disk.append("a")
    fixture.disk.append("b")
    fixture.disk.put("k", 1)
    fixture.disk.sync()
    fixture.run_until_idle()
    fixture.disk.corrupt(0)
    assert fixture.disk.log() == [Damaged("corrupt"), "b"]
    fixture.disk.truncate(1)
    fixture.disk.drop_prefix(1)
    assert fixture.disk.log() == []
    assert list(fixture.disk.items()) == [("k", 1)]
    fixture.disk.wipe()
    assert fixture.disk.get("k") is None


# Network


class NetworkFixture:
    """A network of the nodes a, b and c. `delivered` holds (source, target, message) tuples."""

    def __init__(self, settings: LinkSettings = PERFECT) -> None:
        self.clock = Clock()
        self.delivered: list[tuple[str, str, Any]] = []
        self.network = Network(
            self.clock,
            Random(7),
            ("a", "b", "c"),
            lambda *received: self.delivered.append(received),
            settings,
        )

    def send_burst(self, source: str, target: str, count: int = 1) -> list[Any]:
        """Send the numbers from 0 to `count - 1`, and return those that arrive."""
        self.delivered.clear()
        for number in range(count):
            self.network.send(source, target, number)
        while self.clock.step():
            pass
        return [message for _, _, message in self.delivered]


def test_cut_partition_and_isolate() -> None:
    fixture = NetworkFixture()
    fixture.network.cut("a", "b", one_way=True)
    assert fixture.send_burst("a", "b") == []
    assert fixture.send_burst("b", "a") == [0]
    fixture.network.heal("a", "b")
    fixture.network.partition(["a", "b"], ["c"])
    assert fixture.send_burst("a", "b") == [0]
    assert fixture.send_burst("c", "a") == []
    fixture.network.heal_all()
    fixture.network.isolate("b")
    assert fixture.send_burst("a", "b") == fixture.send_burst("b", "c") == []
    assert fixture.send_burst("a", "c") == [0]
    assert fixture.network.counters["cut"] == 4


def test_blackhole_delivers_messages_in_order_after_healing() -> None:
    fixture = NetworkFixture()
    fixture.network.blackhole("a", "b", one_way=True)
    assert fixture.send_burst("b", "a") == [0]
    assert fixture.send_burst("a", "b", 3) == []
    fixture.network.heal_all()
    assert fixture.delivered == [("a", "b", number) for number in range(3)]


def test_loss_ends_when_the_link_heals() -> None:
    fixture = NetworkFixture()
    fixture.network.lose("a", "b", 0.3)
    assert 300 < len(fixture.send_burst("b", "a", 500)) < 400
    fixture.network.heal("a", "b")
    assert len(fixture.send_burst("b", "a", 500)) == 500


def test_cut_drops_messages_in_flight() -> None:
    fixture = NetworkFixture()
    fixture.network.send("a", "b", "x")
    fixture.network.cut("a", "b")
    assert fixture.send_burst("a", "c") == [0]
    assert fixture.delivered == [("a", "c", 0)]


def test_reordering_loss_and_duplication_follow_link_settings() -> None:
    assert NetworkFixture().send_burst("a", "b", 500) == list(range(500))
    rough = NetworkFixture(LinkSettings(delay_ms=(1, 9), drop=0.1, duplicate=0.1))
    received = rough.send_burst("a", "b", 500)
    assert received != sorted(received)
    assert 400 < len(set(received)) < 500
    assert len(received) > len(set(received))
    fifo = NetworkFixture(LinkSettings(delay_ms=(1, 9), fifo=True))
    assert fifo.send_burst("a", "b", 500) == list(range(500))


def test_drop_rule_drops_matching_messages_up_to_its_limit() -> None:
    fixture = NetworkFixture()
    rule = fixture.network.drop_if(lambda _s, _t, message: message % 2 == 0, times=3)
    assert fixture.send_burst("a", "b", 10) == [1, 3, 5, 6, 7, 8, 9]
    assert rule.hits == 3
    fixture.network.remove(rule)
    assert fixture.send_burst("a", "b", 2) == [0, 1]


# World


def scripted_scenario(script: Any, duration_ms: float = 400) -> Scenario[ToyNode]:
    """Return a two-node scenario whose only client is the coroutine function `script`."""

    class ScriptedHarness(ToyHarness):
        def __init__(self, world: World[ToyNode]) -> None:
            super().__init__(world, wait_for_sync=True)

        def begin(self) -> None:
            self.world.spawn(script(self.world))

    return Scenario("scripted", ("a", "b"), ScriptedHarness, duration_ms=duration_ms, settle_ms=100)


def test_requests_wait_for_paused_node_and_are_lost_on_dead_node() -> None:
    observed: list[Any] = []

    async def script(world: World[ToyNode]) -> None:
        world.pause("a")
        reply = world.promise()
        world.submit("a", lambda node: node.add(reply))
        await world.sleep_ms(50)
        observed.append(reply.done)
        world.resume("a")
        observed.append(await reply)
        world.crash("b")
        lost = world.promise(timeout_ms=50)
        world.submit("b", lambda node: node.add(lost))
        observed.append(await lost)
        world.start("b")

    run(scripted_scenario(script), 1)
    assert observed == [False, 1, TIMED_OUT]


def test_dead_incarnation_cannot_send_or_set_timers(monkeypatch) -> None:
    received, due_timers = [], []
    monkeypatch.setattr(ToyNode, "on_message", lambda node, source, text: received.append(text))
    monkeypatch.setattr(World, "timer_due", lambda world, host, name: due_timers.append(name))

    async def script(world: World[ToyNode]) -> None:
        dead_host = world.nodes["a"].host
        world.crash("a")
        world.start("a")
        for name, host in (("dead", dead_host), ("alive", world.nodes["a"].host)):
            host.set_timer(name, 1)
            host.send("b", name)

    run(scripted_scenario(script), 1)
    assert received == ["alive"]
    assert set(due_timers) == {"alive", "broadcast"}


def test_livelock_and_node_exception_fail_the_run() -> None:
    async def submit_forever(world: World[ToyNode]) -> None:
        while True:
            world.submit("a", lambda node: None, delay_ms=0)
            await world.sleep_ms(0)

    scenario = scripted_scenario(submit_forever)
    with pytest.raises(SimFailure, match="in a livelock"):
        run(Scenario("livelock", scenario.nodes, scenario.harness, max_events=1_000), 1)

    async def raise_in_node(world: World[ToyNode]) -> None:
        world.submit("a", lambda node: node.no_such_method())  # type: ignore[attr-defined]

    with pytest.raises(SimFailure, match="no_such_method"):
        run(scripted_scenario(raise_in_node), 1)


def test_corrupt_fault_damages_one_record() -> None:
    corrupt_counts = []

    class OneRecordHarness(ToyHarness):
        def __init__(self, world: World[ToyNode]) -> None:
            super().__init__(world, wait_for_sync=True)

        def begin(self) -> None:
            for disk in self.world.disks.values():
                disk.append("record")
                disk.flush()

        def finish(self) -> None:
            logs = [disk.log() for disk in self.world.disks.values()]
            corrupt_counts.append(sum(Damaged("corrupt") in log for log in logs))

    faults = Faults(corrupt=1, max_corruptions=1, every_ms=(10, 50), down_ms=(5, 20))
    scenario = Scenario(
        "corruption", ("a", "b", "c"), OneRecordHarness, duration_ms=300, faults=faults
    )
    for seed in range(5):
        run(scenario, seed).coverage.require("fault_corrupt")
    assert corrupt_counts == [1] * 5


def test_no_faults_are_injected_by_default() -> None:
    coverage = run(
        Scenario("no-faults", CORRECT.nodes, CORRECT.harness, faults=Faults()), 5
    ).coverage
    assert not [name for name in coverage if name.startswith("fault_")]
    assert coverage["timeouts"] == 0


def test_files_with_the_same_name_load_separately(tmp_path: Path) -> None:
    toy = ROOT / "testkit" / "tests" / "toy_sim.py"
    assert set(scenarios(str(toy))) == {"toy", "buggy"}
    copy = tmp_path / "toy_sim.py"
    copy.write_text(toy.read_text().replace('"buggy"', '"renamed"'))
    assert set(scenarios(str(copy))) == {"toy", "renamed"}
    with pytest.raises(FileNotFoundError):
        scenarios(str(tmp_path / "none.py"))
