#!/usr/bin/env python3
"""Run scenario files against the Raft core.

Usage: python tests/scenarios/run.py PATH...

Each PATH is a JSON file or a directory of them. The runner prints `ID ok` or
`ID FAILED at step N: reason` for each scenario, followed by the totals. Steps are numbered from 1,
and step 0 is the setup. The exit status is 0 only if every scenario passed.

Use `--step` or `--html FILE` to see each message and the state of every node, and `--only ID` to
select one scenario.

A scenario is a JSON script that drives a cluster of Raft cores step by step. A file contains one
scenario or an array of them:

    {"id": "figure8-counting", "source": "Raft §5.4.2",
     "config": {"nodes": [1,2,3], "election_ticks": 10, "heartbeat_ticks": 1,
                "pre_vote": true, "check_quorum": true, "seed": 7},
     "init": {"1": {"term": 2, "vote": 1, "log_terms": [1,1], "commit": 0,
                    "snapshot_index": 0, "snapshot_term": 0}},
     "steps": [["campaign",1], ["stabilize"], ["propose",1,"x"],
               ["expect", {"1": {"role": "leader"}}]]}

`config` may also contain `max_message_entries`, the maximum number of entries in one AppendEntries
message (default 1024). A node that appears in `init` but not in `config.nodes` starts as a node
that is waiting to be added. If `term` is omitted, it defaults to the term of the node's last entry.

Steps:
    ["campaign",n]          Fire the election timer of node n, which starts with PreVote if that is
                            enabled. This has no effect on a leader.
    ["tick",n,k]            Advance the clock of node n by k ticks. Election timeouts lie in
                            [election_ticks, 2 * election_ticks).
    ["heartbeat",n]         Advance the clock of node n to its next heartbeat. This has an effect
                            only on a leader.
    ["run",k]               Advance all clocks by k ticks. Timers fire, and each message arrives a
                            tenth of `election_ticks`, but at least one tick, after it was sent.
    ["timeouts","equal"]    Make every election timeout 1.5 * `election_ticks`, and restart all
                            election timers.
    ["timeouts","random"]   Make the election timeouts random again, and restart the timers.
    ["propose",n,"data"]    Propose a command. A node that is not the leader ignores it.
    ["deliver",a,b]         Deliver, in order, the messages from a to b that were in flight at the
                            start of the step.
    ["deliver_one",a,b]     Deliver only the oldest message.
    ["deliver_last",a,b]    Deliver only the newest message.
    ["drop",a,b]            Drop all messages in flight from a to b.
    ["drop_one",a,b]        Drop only the oldest message.
    ["duplicate",a,b]       Queue a copy of the oldest message behind the others.
    ["cut",a,b]             Cut a link in both directions, and drop its messages.
    ["isolate",n]           Cut all links of node n.
    ["heal",a,b]            Restore a link in both directions.
    ["heal_all"]            Restore all links.
    ["crash",n]             Crash a node. Only persisted state survives.
    ["restart",n]           Restart a node.
    ["compact",n]           Take a snapshot at the applied index, and discard the log up to it.
    ["read",n,"r1"]         Start a linearizable read (ReadIndex) with the given name.
    ["transfer",a,b]        Transfer leadership from a to b.
    ["add",n,m]             Add node m through leader n. A new node starts with an empty log.
    ["remove",n,m]          Remove node m through leader n.
    ["stabilize"]           Deliver messages until none is in flight.
    ["send",{...}]          Deliver the given message immediately, even over a cut link.
    ["say","text"]          Set the caption for `--step` and `--html FILE`.
    ["expect",{...}]        Check the given fields.

In the message of `send`, `type` is `request_vote`, `request_vote_reply`, `append_entries` or
`append_entries_reply`. The other fields are `from`, `to`, `term`, `prev_index`, `prev_term`,
`entries_terms`, `commit`, `last_index`, `last_term`, `pre_vote`, `granted`, `success` and
`match_index`. They default to 0, false or an empty list. In a pre-vote, `term` is the proposed
term.

The object of `expect` may have these keys:

* A node ID maps to an object with any of `role`, `term`, `vote`, `leader`, `log_terms` (the entries
  after the snapshot), `commit` and `snapshot_index`. `role` is `leader`, `follower`, `candidate` or
  `pre_candidate`. `"!leader"` matches any role except leader.
* `reads` maps the name of a read to its index, or to null if the read is pending or was rejected.
* `in_flight` maps a link such as `"1>2"` to the number of messages in flight. Test only for 0.

These rules apply to every scenario:

* All pending writes are persisted at the end of each step. The invariants in
  `tests/lock_support/raft_invariants.py` are then checked.
* Log indexes start at 1. A leader's no-op counts as an ordinary entry.
* When a cut or a crash breaks the connection to the leader, a follower stops rejecting other
  candidates on that leader's behalf. It does not start an election by itself.
* With `check_quorum`, a leader steps down `election_ticks` after its last contact with a majority
  if the connections are broken. If the followers are only silent, it waits twice as long.
* A transfer immediately probes the target to find out which entries it lacks.
"""

import json
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parent.parent / "src"), str(HERE.parent)]
sys.path.append(str(HERE))  # Last, because other services have modules with the same names.

import msgspec  # noqa: E402 - sys.path must be set first
from raft_timeline import Timeline  # noqa: E402

from lock_manager.core.raft import (  # noqa: E402
    AppendEntries,
    AppendReply,
    EntryKind,
    LogEntry,
    Message,
    RequestVote,
    VoteReply,
)
from lock_support.raft_invariants import InvariantError  # noqa: E402
from lock_support.scripted_cluster import ClusterSettings, InitialState, ScriptedCluster  # noqa: E402


class ScenarioError(Exception):
    """A scenario is invalid, or one of its expectations failed."""


class Scenario(msgspec.Struct, frozen=True):
    """One scenario. Unknown fields, such as `title` and `source`, are ignored."""

    id: str
    config: ClusterSettings
    steps: list[list[Any]]
    init: dict[str, InitialState] = {}


class SentMessage(msgspec.Struct, frozen=True, kw_only=True):
    """The message of a `send` step. Omitted fields default to 0, false or empty."""

    type: str
    sender: int = msgspec.field(name="from", default=0)
    to: int
    term: int = 0
    prev_index: int = 0
    prev_term: int = 0
    entries_terms: list[int] = []
    commit: int = 0
    last_index: int = 0
    last_term: int = 0
    pre_vote: bool = False
    granted: bool = False
    success: bool = False
    match_index: int = 0

    def as_message(self) -> Message:
        address = {"sender": self.sender, "to": self.to, "term": self.term}
        match self.type:
            case "request_vote":
                return RequestVote(
                    **address,
                    last_index=self.last_index,
                    last_term=self.last_term,
                    pre_vote=self.pre_vote,
                )
            case "request_vote_reply":
                return VoteReply(**address, granted=self.granted, pre_vote=self.pre_vote)
            case "append_entries":
                return AppendEntries(
                    **address,
                    prev_index=self.prev_index,
                    prev_term=self.prev_term,
                    entries=tuple(
                        LogEntry(index, term, EntryKind.COMMAND, b"")
                        for index, term in enumerate(self.entries_terms, self.prev_index + 1)
                    ),
                    commit=self.commit,
                )
            case "append_entries_reply":
                return AppendReply(
                    **address,
                    success=self.success,
                    match_index=self.match_index if self.success else 0,
                    prev_index=self.prev_index,
                    hint_index=self.last_index or self.match_index,
                    hint_term=self.last_term,
                )
            case _:
                raise ScenarioError(f"unknown message type {self.type!r}")


class Player:
    """An interpreter that runs the steps of one scenario against a cluster."""

    def __init__(
        self, scenario: Scenario, cluster: Callable[..., ScriptedCluster] = ScriptedCluster
    ) -> None:
        init = {int(node): state for node, state in scenario.init.items()}
        self.cluster = cluster(scenario.config, init)
        self.read_ids: dict[str, int] = {}
        self.timeline = Timeline(self.cluster, self.on_timer)

    def on_timer(self, node_id: int, was_leader: bool) -> None:
        """Do nothing. The visualizer records the timers of a `run` step here."""

    # Steps

    def play(self, step: list[Any]) -> None:
        """Run one step and check the invariants. Raise an exception if either fails."""
        if not step or step[0] not in STEPS:
            raise ScenarioError(f"unknown step {json.dumps(step)}")
        name, *arguments = step
        perform, types = STEPS[name]
        if len(arguments) != len(types) or not all(map(_has_type, arguments, types, strict=True)):
            raise ScenarioError(f"wrong arguments in {json.dumps(step)}")
        perform(self, *arguments)
        self.cluster.check()

    def _is_running(self, node_id: int) -> bool:
        """Return whether a node is running. Raise `ScenarioError` if it does not exist."""
        node = self.cluster.nodes.get(node_id)
        if node is None:
            raise ScenarioError(f"there is no node {node_id}")
        return node.running

    def campaign(self, node_id: int) -> None:
        if self._is_running(node_id):
            node = self.cluster.nodes[node_id]
            node.core.campaign(node.clock)
            self.cluster.settle(node_id)

    def tick(self, node_id: int, ticks: int) -> None:
        if self._is_running(node_id):
            self.cluster.tick(node_id, ticks)

    def heartbeat(self, node_id: int) -> None:
        if self._is_running(node_id) and (node := self.cluster.nodes[node_id]).core.is_leader:
            self.cluster.tick(node_id, node.core.next_deadline_ms - node.clock)

    def run(self, ticks: int) -> None:
        if ticks < 0:
            raise ScenarioError(f"cannot run for {ticks} ticks, because time only advances")
        self.timeline.run(ticks)

    def timeouts(self, kind: str) -> None:
        if kind not in ("random", "equal"):
            raise ScenarioError(f'timeouts are "random" or "equal", not {json.dumps(kind)}')
        self.timeline.set_timeouts(are_equal=kind == "equal")

    def propose(self, node_id: int, data: object) -> None:
        if self._is_running(node_id):
            self.cluster.nodes[node_id].core.propose([msgspec.json.encode(data)])
            self.cluster.settle(node_id)

    def deliver_one(self, source: int, target: int) -> None:
        link = self.cluster.link(source, target)
        if link:
            self.cluster.deliver_message(link.popleft())

    def deliver_last(self, source: int, target: int) -> None:
        link = self.cluster.link(source, target)
        if link:
            self.cluster.deliver_message(link.pop())

    def drop_one(self, source: int, target: int) -> None:
        link = self.cluster.link(source, target)
        if link:
            link.popleft()

    def duplicate(self, source: int, target: int) -> None:
        link = self.cluster.link(source, target)
        if link:
            link.append(link[0])

    def crash(self, node_id: int) -> None:
        if self._is_running(node_id):
            self.cluster.crash(node_id)

    def restart(self, node_id: int) -> None:
        if not self._is_running(node_id):
            self.cluster.restart(node_id)
            if self.timeline.has_equal_timeouts:
                self.timeline.restart_timer(node_id)

    def compact(self, node_id: int) -> None:
        if self._is_running(node_id):
            self.cluster.compact(node_id)

    def read(self, node_id: int, name: str) -> None:
        read_id = self.read_ids[name] = len(self.read_ids) + 1
        self.cluster.reads[read_id] = None
        if self._is_running(node_id):
            self.cluster.checker.on_read(node_id, read_id)
            self.cluster.nodes[node_id].core.read_index(read_id)
            self.cluster.settle(node_id)

    def transfer(self, node_id: int, target: int) -> None:
        if self._is_running(node_id):
            node = self.cluster.nodes[node_id]
            node.core.transfer(target, node.clock)
            self.cluster.settle(node_id)

    def add(self, leader: int, member: int) -> None:
        if self._is_running(leader):
            self.cluster.add(leader, member)

    def remove(self, leader: int, member: int) -> None:
        if self._is_running(leader):
            self.cluster.nodes[leader].core.remove(member)
            self.cluster.settle(leader)

    def send(self, fields: dict[str, Any]) -> None:
        message = msgspec.convert(fields, SentMessage)
        self._is_running(message.to)  # Check that the node exists.
        self.cluster.deliver_message(message.as_message())

    # Expectations

    def expect(self, expected: dict[str, Any]) -> None:
        for key, value in expected.items():
            match key:
                case "reads":
                    for name, index in value.items():
                        actual = self.cluster.reads.get(self.read_ids.get(name, 0))
                        _compare(f"read {name}", actual, index)
                case "in_flight":
                    for link, count in value.items():
                        source, _, target = link.partition(">")
                        actual = len(self.cluster.link(int(source), int(target)))
                        route = f"from node{source} to node{target}"
                        _compare(f"the number of messages in flight {route}", actual, count)
                case _:
                    self._expect_node(int(key), value)

    def _expect_node(self, node_id: int, expected: dict[str, Any]) -> None:
        self._is_running(node_id)  # Check that the node exists.
        core = self.cluster.nodes[node_id].core
        for field, value in expected.items():
            match field:
                case "role":
                    role = str(core.role)
                    matches = role != value[1:] if value.startswith("!") else role == value
                    if not matches:
                        raise ScenarioError(f"node{node_id}: role is {role}, expected {value}")
                    continue
                case "term":
                    actual: Any = core.term
                case "vote":
                    actual = core.state.voted_for
                case "leader":
                    actual = core.leader_id
                case "log_terms":
                    actual = [
                        core.entry_term(index)
                        for index in range(core.state.log.snapshot.index + 1, core.last_index + 1)
                    ]
                case "commit":
                    actual = core.commit_index
                case "snapshot_index":
                    actual = core.state.log.snapshot.index
                case _:
                    raise ScenarioError(f"unknown field {field!r} in expect")
            _compare(f"node{node_id}: {field}", actual, value)


def _compare(description: str, actual: Any, expected: Any) -> None:
    if actual != expected:
        raise ScenarioError(
            f"{description} is {json.dumps(actual)}, expected {json.dumps(expected)}"
        )


def _has_type(value: Any, kind: type) -> bool:
    return kind is object or (isinstance(value, kind) and not isinstance(value, bool))


# Maps a step's name to the function that performs it and the types of its arguments.
STEPS: dict[str, tuple[Callable[..., None], tuple[type, ...]]] = {
    "campaign": (Player.campaign, (int,)),
    "tick": (Player.tick, (int, int)),
    "heartbeat": (Player.heartbeat, (int,)),
    "run": (Player.run, (int,)),
    "timeouts": (Player.timeouts, (str,)),
    "propose": (Player.propose, (int, object)),
    "deliver": (lambda player, source, target: player.cluster.deliver(source, target), (int, int)),
    "deliver_one": (Player.deliver_one, (int, int)),
    "deliver_last": (Player.deliver_last, (int, int)),
    "drop": (
        lambda player, source, target: player.cluster.link(source, target).clear(),
        (int, int),
    ),
    "drop_one": (Player.drop_one, (int, int)),
    "duplicate": (Player.duplicate, (int, int)),
    "cut": (lambda player, first, second: player.cluster.cut(first, second), (int, int)),
    "heal": (lambda player, first, second: player.cluster.heal(first, second), (int, int)),
    "isolate": (lambda player, node_id: player.cluster.isolate(node_id), (int,)),
    "heal_all": (lambda player: player.cluster.heal_all(), ()),
    "crash": (Player.crash, (int,)),
    "restart": (Player.restart, (int,)),
    "compact": (Player.compact, (int,)),
    "read": (Player.read, (int, str)),
    "transfer": (Player.transfer, (int, int)),
    "add": (Player.add, (int, int)),
    "remove": (Player.remove, (int, int)),
    "stabilize": (lambda player: player.cluster.stabilize(), ()),
    "send": (Player.send, (dict,)),
    "say": (lambda player, caption: None, (str,)),
    "expect": (lambda player, expected: player.expect(expected), (dict,)),
}


def run_scenario(
    scenario_json: Any, make_player: Callable[[Scenario], Player] = Player
) -> str | None:
    """Run a scenario. Return `None` if it passes, or else `at step N: reason`."""
    if isinstance(scenario_json, dict) and scenario_json.get("subject"):
        return "at step 0: a scenario with a subject runs only with --step or --html"
    step = 0
    try:
        scenario = msgspec.convert(scenario_json, Scenario)
        player = make_player(scenario)
        for action in scenario.steps:
            step += 1
            player.play(action)
    except (ScenarioError, InvariantError) as error:
        return f"at step {step}: {error}"
    except Exception as error:  # noqa: BLE001 - a crash must not stop the other scenarios
        return f"at step {step}: {type(error).__name__}: {error}"
    return None


def files(paths: list[str]) -> Iterator[Path]:
    """Yield the given files and the JSON files in the given directories."""
    for name in paths:
        path = Path(name)
        if path.is_dir():
            yield from sorted(path.rglob("*.json"))
        else:
            yield path


def scenarios(path: Path) -> list[tuple[str, Any]]:
    """Return the `(id, scenario)` pairs in a file.

    If the file cannot be read, return the single pair `(path, exception)`, which counts as a
    failing scenario.
    """
    try:
        raw = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        return [(str(path), error)]
    items = raw if isinstance(raw, list) else [raw]
    return [
        (str(item.get("id", path)) if isinstance(item, dict) else str(path), item) for item in items
    ]


def show(argv: list[str]) -> int:
    """Handle `--step` and `--html FILE`, the only options that need testkit."""
    sys.path.insert(0, str(HERE.parents[2]))
    from testkit.visualize.scenarios import main as show_main

    return show_main(HERE, argv)


def main(paths: list[str]) -> int:
    """Run the scenarios at `paths`, print the results and return the exit status."""
    if not paths or paths[0] in ("-h", "--help"):
        print(__doc__, file=sys.stderr)
        return 2
    if any(argument.startswith("-") for argument in paths):
        return show(paths)
    passed = failed = 0
    for path in files(paths):
        for name, raw in scenarios(path):
            failure = f"at step 0: {raw}" if isinstance(raw, Exception) else run_scenario(raw)
            if failure is None:
                passed += 1
                print(f"{name} ok")
            else:
                failed += 1
                print(f"{name} FAILED {failure}")
    print(f"{passed} passed, {failed} failed")
    return 0 if passed and not failed else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
