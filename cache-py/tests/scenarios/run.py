"""Run scenario files against the pure core.

Usage: python run.py FILE.json... [--only ID] [--step | --html FILE]

The output is `ID ok` or `ID FAILED at step N: REASON` for each scenario, and then a summary. The
exit status is 0 if all scenarios passed, 1 if any failed, and 2 for an invalid file. `--step` and
`--html` show every message and the state of every node.

A file is a JSON list of scenarios like this one. Every invariant is checked after each step.

    {"id": "an-invalidation-overtakes-its-grant", "source": "hazelcast #25304",
     "config": {"nodes": ["a", "b", "c"], "capacity": 4}, "keys": {"x": "a"},
     "steps": [["write", "a", "x", 1, "w"], ["flow"], ["read", "b", "x", "r"],
               ["deliver", "b", "a", "GetS"]]}

With `"copies": 2` in `config`, each key has a backup. With `"auto_heartbeats": true`, heartbeats
and lease renewals arrive after each step, unless they are queued behind another message.

`keys` maps each key to its home. The lease is 1000 ms, unacknowledged messages are resent after
100 ms, and client requests time out after 4000 ms. In the steps below, `call` is a label for a
client request, and a question mark marks an optional argument.

    ["read", node, key, call]                 Start a read.
    ["write", node, key, value, call, ttl_ms?]
                                              Start a write.
    ["incr", node, key, by, call]             Start an increment.
    ["cas", node, key, version, value, call]  Start a compare-and-set.
    ["delete", node, key, call]               Start a delete.
    ["deliver", from, to, kind?]              Deliver the oldest message, or the oldest of that
                                              kind.
    ["drop", from, to, kind?]                 Drop that message.
    ["duplicate", from, to, kind?]            Duplicate that message.
    ["flow"]                                  Deliver messages until none is in flight.
    ["pass", ms]                              Advance all clocks without delivering messages.
    ["wait", ms]                              Advance all clocks, and deliver all messages every
                                              50 ms.
    ["timeout"]                               Advance all clocks until a timer has an effect, for at
                                              most 5 s. Only heartbeats are delivered.
    ["cut", node, node], ["heal", node, node]
                                              Cut or restore a link in both directions. A cut link
                                              loses its messages.
    ["crash", node]                           Stop the node. Messages to it are lost.
    ["evict", node]                           Evict the node's least recently used line.
    ["restart", node]                         Start the node from its log. A running node crashes
                                              first.
    ["say", "text"]                           Add a caption for `--step` and `--html FILE`.
    ["expect", {node: {key: state}}]          Assert the states of lines.
    ["holders", key, home, backup?]           Assert which nodes store the key, in the view of every
                                              running node.
    ["answered", call, {…}]                   Assert fields of a response: `value`, `version`,
                                              `state`, `hit`, `missing`, `status`, `unavailable` or
                                              `definite`.
    ["waiting", call…]                        Assert that the requests have no response yet.
    ["on_its_way", from, to, kind…]           Assert that exactly these messages are in flight,
                                              oldest first.
    ["logged", home, key, value…]             Assert the values in the home's log for the key.
                                              `null` is a delete.
"""

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # mesi_cache
sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # cache_support

from cache_support.invariants import check_cluster, check_machine
from cache_support.scripted_network import ScriptedNetwork, is_heartbeat
from mesi_cache.core.records import Cas, Delete, Incr, Operation, Write
from mesi_cache.core.step import Found, Missing, Unavailable, WriteResult

HERE = Path(__file__).resolve().parent
type Scenario = dict[str, Any]
TICK_MS = 50
MAX_TIMEOUT_MS = 5_000  # Longer than every timer of the protocol.


def _class_name(kind: str) -> str:
    """Return the class of a message type, which a scenario may also name by its serialized tag."""
    return kind.replace("Backup", "OwnerWrite")


class InvalidFileError(Exception):
    """The file is not a valid scenario file."""


class Player:
    """An interpreter for one scenario. Each step is a method, such as `_read` for "read".

    A client operation has a label, `call`, by which later steps refer to its response. An empty
    message `kind` matches any message. A failed expectation raises AssertionError.
    """

    def __init__(
        self, scenario: Scenario, network_class: type[ScriptedNetwork] = ScriptedNetwork
    ) -> None:
        config = scenario.get("config", {})
        self._net = network_class(
            *config.get("nodes", "abc"),
            capacity=config.get("capacity", 4),
            copies=config.get("copies", 1),
        )
        self._auto_heartbeats = config.get("auto_heartbeats", False)
        self._keys: dict[str, str] = {}
        for index, (name, home) in enumerate(scenario.get("keys", {"x": "a"}).items()):
            self._keys[name] = self._net.key_with_home(home, index)
        self._calls: dict[str, tuple[str, int]] = {}  # Label -> (node, token).

    def step(self, verb: str, *args: Any) -> None:
        """Execute one step, and then check every invariant."""
        getattr(self, "_" + verb)(*args)
        self.after_action(verb, *args)
        if self._auto_heartbeats:
            self._net.deliver_heartbeats()
        self.check()

    def after_action(self, verb: str, *args: Any) -> None:
        """Do nothing. The visualizer records the step here."""

    def check(self) -> None:
        for machine in self._net.machines.values():
            check_machine(machine)
            assert machine.counts.ignored == 0, "an event is missing from the tables"
        check_cluster([(machine, self._net.now_ms) for machine in self._net.machines.values()])

    def _say(self, caption: str) -> None:
        """Do nothing. Captions are used only by the visualizer."""

    # --- Client operations ---

    def _read(self, node: str, key: str, call: str) -> None:
        self._submit(node, key, None, call)

    def _write(self, node: str, key: str, value: Any, call: str, ttl_ms: int = 0) -> None:
        self._submit(node, key, Write(json.dumps(value).encode(), ttl_ms), call)

    def _cas(self, node: str, key: str, version: int, value: Any, call: str) -> None:
        self._submit(node, key, Cas(version, json.dumps(value).encode()), call)

    def _incr(self, node: str, key: str, by: int, call: str) -> None:
        self._submit(node, key, Incr(by), call)

    def _delete(self, node: str, key: str, call: str) -> None:
        self._submit(node, key, Delete(), call)

    def _submit(self, node: str, key: str, operation: Operation | None, call: str) -> None:
        assert call not in self._calls, f"the call label {call} is already in use"
        self._calls[call] = self._net.submit(node, self._keys[key], operation)

    # --- Network and node events ---

    def _deliver(self, source: str, target: str, kind: str = "") -> None:
        self._net.receive(source, target, self._take(source, target, kind))

    def _drop(self, source: str, target: str, kind: str = "") -> None:
        self._take(source, target, kind)

    def _duplicate(self, source: str, target: str, kind: str = "") -> None:
        message = self._take(source, target, kind)
        self._net.in_flight[source, target][:0] = [message, message]

    def _flow(self) -> None:
        """Deliver messages until none is in flight."""
        self._net.deliver_all()

    def _pass(self, ms: float) -> None:
        """Advance time by `ms` without delivering any message."""
        self._net.advance(ms)

    def _wait(self, ms: int) -> None:
        """Advance time in ticks, and deliver all messages after each tick."""
        for _ in range(0, ms, TICK_MS):
            self.tick()
            self._net.deliver_all()
            self.check()

    def _timeout(self) -> None:
        """Advance time until a timer has an effect. Only heartbeats are delivered meanwhile."""
        before = self.summarize()
        for _ in range(0, MAX_TIMEOUT_MS, TICK_MS):
            self.tick()
            self._net.deliver_heartbeats()
            self.check()
            if self.summarize() != before:
                return

    def tick(self) -> None:
        self._net.advance(TICK_MS)

    def summarize(self) -> object:
        """Return a value that changes with each new message, response or state of a line."""
        net = self._net
        messages = [message for queue in net.in_flight.values() for message in queue]
        lines = [line for machine in net.machines.values() for line in machine.cache.lines.values()]
        return (
            sum(not is_heartbeat(message) for message in messages),
            len(net.responses),
            [(line.state, line.is_valid(net.now_ms)) for line in lines],
        )

    def _cut(self, first: str, second: str) -> None:
        self._net.cut(first, second)

    def _heal(self, first: str, second: str) -> None:
        self._net.heal(first, second)

    def _crash(self, node: str) -> None:
        self._net.crash(node)

    def _evict(self, node: str) -> None:
        step = self._net.step()
        self._net.machines[node].cache.evict_lines(step, 1)
        self._net.execute(node, step)

    def _restart(self, node: str) -> None:
        # Calls from before the restart never complete, and the restarted node reuses their tokens,
        # so forget them.
        self._calls = {call: handle for call, handle in self._calls.items() if handle[0] != node}
        self._net.restart(node)

    def _take(self, source: str, target: str, kind: str) -> Any:
        """Remove and return the oldest message of type `kind` from `source` to `target`."""
        queue = self._net.in_flight.get((source, target), [])
        for index, message in enumerate(queue):
            if _class_name(kind) in ("", type(message).__name__):
                return queue.pop(index)
        raise AssertionError(f"no {kind or 'message'} in flight from {source} to {target}: {queue}")

    # --- Assertions ---

    def _expect(self, states: dict[str, dict[str, str]]) -> None:
        """Assert the MESI state of each listed key on each listed node."""
        for node, lines in states.items():
            for key, state in lines.items():
                actual = self._net.state(node, self._keys[key])
                assert actual == state, f"{key} is {actual} on {node}, not {state}"

    def _holders(self, key: str, *nodes: str) -> None:
        """Assert that every running node regards `nodes` as the home and the backup of `key`."""
        for name, machine in self._net.machines.items():
            actual = machine.replication.placement.holders(self._keys[key])
            assert actual == nodes, f"the holders of {key} are {actual} on {name}"

    def _answered(self, call: str, expected: dict[str, Any]) -> None:
        """Assert that `call` has a response with the `expected` fields."""
        response = self._net.responses.get(self._calls[call])
        assert response is not None, f"{call} has no response yet"
        actual = response_fields(response)
        mismatches = {
            name: actual.get(name) for name in expected if actual.get(name) != expected[name]
        }
        assert not mismatches, f"{call} returned {actual}"

    def _waiting(self, *calls: str) -> None:
        """Assert that none of `calls` has a response yet."""
        for call in calls:
            response = self._net.responses.get(self._calls[call])
            assert response is None, f"{call} already returned {response}"

    def _on_its_way(self, source: str, target: str, *kinds: str) -> None:
        """Assert that the messages from `source` to `target` have exactly the types `kinds`."""
        queue = [type(m).__name__ for m in self._net.in_flight.get((source, target), [])]
        assert queue == list(map(_class_name, kinds)), f"from {source} to {target}: {queue}"

    def _logged(self, home: str, key: str, *values: Any) -> None:
        """Assert that node `home` has logged exactly `values` for `key`.

        None stands for a delete.
        """
        actual = [
            entry.record.value
            for entry in self._net.log[home]
            if entry.record and entry.key == self._keys[key]
        ]
        logged = [None if value is None else json.loads(value) for value in actual]
        assert logged == list(values), f"{home} has logged {logged}"


def response_fields(response: Any) -> dict[str, Any]:
    """Convert a response to the fields that an `answered` step can check."""
    match response:
        case Found(value=value, version=version, state=state, hit=hit):
            return {"value": json.loads(value), "version": version, "state": state, "hit": hit}
        case Missing():
            return {"missing": True}
        case WriteResult(outcome):
            value = json.loads(outcome.value) if outcome.value is not None else None
            return {"status": outcome.status, "version": outcome.version, "value": value}
        case Unavailable(definite=definite):
            return {"unavailable": True, "definite": definite}
    raise TypeError(response)


# The step names. `load` excludes "submit" and "take", which are only helper methods.
VERBS = frozenset(name[1:] for name in vars(Player) if name.startswith("_") and name[1] != "_")


def load(path: str) -> list[Scenario]:
    """Read and validate the scenarios in one file, or raise `InvalidFileError`."""
    try:
        scenarios = json.loads(Path(path).read_text(encoding="utf-8"))
    except (OSError, ValueError, RecursionError) as error:
        raise InvalidFileError(f"{path}: {error}") from error
    if not isinstance(scenarios, list):
        raise InvalidFileError(f"{path}: expected a list of scenarios")
    for scenario in scenarios:
        if not isinstance(scenario, dict) or not {"id", "steps"} <= scenario.keys():
            raise InvalidFileError(f"{path}: a scenario needs id and steps")
        for step in scenario["steps"]:
            if not isinstance(step, list) or not step or step[0] not in VERBS - {"submit", "take"}:
                raise InvalidFileError(f"{path}: {scenario['id']}: no such step: {step!r}")
    return scenarios


def play(scenario: Scenario, make_player: Callable[[Scenario], Player] = Player) -> str:
    """Run a scenario. Return a description of the first failure, or "" if it passed."""
    player = make_player(scenario)
    for number, step in enumerate(scenario["steps"], 1):
        try:
            player.step(*step)
        except (AssertionError, KeyError, TypeError) as error:
            reason = (
                str(error)
                if isinstance(error, AssertionError)
                else f"{type(error).__name__} {error}"
            )
            return f"at step {number}: {reason} in {json.dumps(step)}"
    return ""


def show(argv: list[str]) -> int:
    """Run the visualizer for `--step` or `--html`. Only this function needs testkit."""
    sys.path.insert(0, str(HERE.parents[2]))
    from testkit.visualize.scenarios import main as show_main

    return show_main(HERE, argv)


def main(argv: list[str]) -> int:
    if any(arg.startswith("-") for arg in argv):
        return show(argv)
    try:
        scenarios = [scenario for path in argv for scenario in load(path)]
    except InvalidFileError as error:
        print(f"run.py: error: {error}", file=sys.stderr)
        return 2
    failed = 0
    for scenario in scenarios:
        failure = play(scenario)
        failed += bool(failure)
        print(f"{scenario['id']} FAILED {failure}" if failure else f"{scenario['id']} ok")
    print(f"{len(scenarios) - failed} passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
