"""The steps and expectations of a scenario, as listed in `tests/scenarios/run.py`."""

from typing import Any

from message_queue.core.messages import (
    Heartbeat,
    HeartbeatReply,
)
from message_queue.core.operations import ChangeRing
from message_queue.core.replication import (
    AckDraft,
    ChangeAccepted,
    PartitionState,
    RunDraft,
)
from queue_support.lsn_sets import list_lsns
from queue_support.peer_frame import Frame
from queue_support.scenarios.cluster import (
    MAX_SETTLE_ROUNDS,
    PARTITION,
    STEP_MS,
    Cluster,
    ScenarioError,
    replay,
)

MAX_TIMEOUT_MS = 2_000  # Longer than a lease and the delay of an election.


def node_name(position: int) -> str:
    return f"node{chr(ord('A') + position)}" if 0 <= position < 26 else f"node{position}"


def _name_nodes(key: str, value: Any) -> Any:
    """Replace the node numbers in the value of an expectation with the names in the viewer."""
    if key == "owner":
        return "no node" if value is None else node_name(value)
    if key in ("held", "status", "replicas", "ring"):
        return {node_name(int(node)): item for node, item in value.items()}
    return value


def _has_only_heartbeats(frame: Frame) -> bool:
    return all(isinstance(message, Heartbeat | HeartbeatReply) for message in frame.messages)


class Steps(Cluster):
    """A cluster with one method for each kind of step."""

    def step(self, verb: str, *arguments: Any) -> None:
        """Run the step named `verb`, which must be in `STEPS`."""
        getattr(self, verb)(*arguments)
        self.after_action(verb, *arguments)
        if self.auto_heartbeats:
            self._deliver_heartbeats()

    def after_action(self, verb: str, *arguments: Any) -> None:
        """Do nothing. The visualizer records the step here."""

    def say(self, caption: str) -> None:
        """Show a caption. This has no effect on the cluster."""

    def hold_sync(self, i: int) -> None:
        """Make node `i` sync only on a `sync` step."""
        self.nodes[i].sync_held = True

    def release_sync(self, i: int) -> None:
        """Sync node `i` and resume automatic syncing."""
        self.nodes[i].sync_held = False
        self.sync(i)

    def deliver(self, sender: int, receiver: int) -> None:
        """Deliver all frames that are currently in flight from `sender` to `receiver`."""
        for _ in range(len(self.links[sender, receiver])):
            self._arrive(sender, receiver, self.links[sender, receiver].popleft())

    def deliver_one(self, sender: int, receiver: int) -> None:
        """Deliver the oldest frame from `sender` to `receiver`."""
        if self.links[sender, receiver]:
            self._arrive(sender, receiver, self.links[sender, receiver].popleft())

    def deliver_last(self, sender: int, receiver: int) -> None:
        """Deliver the newest frame from `sender` to `receiver`."""
        if self.links[sender, receiver]:
            self._arrive(sender, receiver, self.links[sender, receiver].pop())

    def duplicate(self, sender: int, receiver: int) -> None:
        """Duplicate the oldest frame from `sender` to `receiver`."""
        if self.links[sender, receiver]:
            self.links[sender, receiver].append(self.links[sender, receiver][0])

    def drop(self, sender: int, receiver: int) -> None:
        """Discard all frames from `sender` to `receiver`."""
        self.links[sender, receiver].clear()

    def drop_one(self, sender: int, receiver: int) -> None:
        """Discard the oldest frame from `sender` to `receiver`."""
        if self.links[sender, receiver]:
            self.links[sender, receiver].popleft()

    def _deliver_heartbeats(self) -> None:
        """Deliver every frame of heartbeats that is not queued behind another kind of frame."""
        while links := [
            link for link, queue in self.links.items() if queue and _has_only_heartbeats(queue[0])
        ]:
            self.deliver_one(*links[0])

    def _arrive(self, sender: int, receiver: int, frame: Frame) -> None:
        core = self.nodes[receiver].core
        if core is not None:
            self.run(
                receiver, core.receive_all(sender, frame.incarnation, frame.messages, self.now_ms)
            )

    def wait(self, ms: int) -> None:
        """Advance time in ticks, and deliver all frames after each tick."""
        until_ms = self.now_ms + ms
        while self.now_ms < until_ms:
            self._tick_all()
            self.settle()
            self.check()

    def timeout(self) -> None:
        """Advance time until a timer has an effect. Only heartbeats are delivered meanwhile."""
        before = self.summarize()
        for _ in range(0, MAX_TIMEOUT_MS, STEP_MS):
            self._tick_all()
            self._deliver_heartbeats()
            self.check()
            if self.summarize() != before:
                return

    def _tick_all(self) -> None:
        self.now_ms += STEP_MS
        for i in range(self.node_count):
            self.tick(i)

    def summarize(self) -> object:
        """Return a value that changes with each new frame, response or serving leader."""
        return (
            sum(not _has_only_heartbeats(frame) for link in self.links.values() for frame in link),
            len(self.pending),
            [node.core and node.core.may_serve(PARTITION, self.now_ms) for node in self.nodes],
        )

    def sleep(self, ms: int) -> None:
        """Advance time while all nodes are paused."""
        self.now_ms += ms

    def tick(self, i: int) -> None:
        """Run the timers of node `i`."""
        core = self.nodes[i].core
        if core is not None:
            self.run(i, core.tick(self.now_ms))

    def settle(self) -> None:
        """Deliver frames until none is in flight."""
        for _ in range(MAX_SETTLE_ROUNDS):
            if not any(self.links.values()):
                return
            for sender, receiver in self.links:
                self.deliver(sender, receiver)
        raise ScenarioError(f"frames are still in flight after {MAX_SETTLE_ROUNDS} rounds")

    def cut(self, sender: int, receiver: int) -> None:
        """Break the link from `sender` to `receiver`, and discard its frames."""
        self.cuts.add((sender, receiver))
        self.links[sender, receiver].clear()

    def heal(self, sender: int, receiver: int) -> None:
        """Restore the link from `sender` to `receiver`."""
        self.cuts.discard((sender, receiver))

    def cut_both(self, i: int, j: int) -> None:
        """Break the links between two nodes in both directions."""
        self.cut(i, j)
        self.cut(j, i)

    def heal_both(self, i: int, j: int) -> None:
        """Restore the links between two nodes in both directions."""
        self.cuts -= {(i, j), (j, i)}

    def isolate(self, i: int) -> None:
        """Break all links to and from node `i`."""
        for j in range(self.node_count):
            if j != i:
                self.cut_both(i, j)

    def heal_all(self) -> None:
        """Restore all links."""
        self.cuts.clear()

    def crash(self, i: int) -> None:
        """Cut the power of node `i`, which loses its unsynced records."""
        node = self.nodes[i]
        node.core = None
        del node.log[node.synced :]
        node.batches.clear()
        node.sync_held = False
        for sender, receiver in self.links:
            if i in (sender, receiver):
                self.links[sender, receiver].clear()
        for operation, (leader, _, _) in list(self.pending.items()):
            if leader == i:
                self.outcomes[operation] = "unknown"
                del self.pending[operation]
        for j, other in enumerate(self.nodes):
            if other.core is not None and (i, j) not in self.cuts:
                self.run(j, other.core.on_peer_disconnected(i, self.now_ms))

    def join(self, via: int, i: int) -> None:
        """Request that node `via` add node `i` to the ring."""
        self._change(via, ChangeRing(True, str(i)), f"join {i}")

    def leave(self, via: int, i: int) -> None:
        """Request that node `via` remove node `i` from the ring."""
        self._change(via, ChangeRing(False, str(i)), f"leave {i}")

    def _change(self, via: int, request: ChangeRing, operation: str) -> None:
        core = self.nodes[via].core
        self.outcomes[operation] = "refused"
        if core is None:
            return
        result = core.change_ring(request, self.now_ms)
        if isinstance(result, ChangeAccepted):
            self.outcomes[operation] = "accepted"
            self.run(via, result.effects)

    def wipe(self, i: int) -> None:
        """Crash node `i` and erase its log."""
        self.crash(i)
        node = self.nodes[i]
        node.log.clear()
        node.synced = 0

    def forget_ring(self, i: int) -> None:
        """Erase the stored ring of a stopped node, so that it restarts with the initial ring."""
        self.nodes[i].ring = None

    def corrupt(self, i: int, kind: str) -> None:
        """Make the first record of type `kind` in the log of node `i` unreadable."""
        log = self.nodes[i].log
        for index, record in enumerate(log):
            if type(record).__name__ == kind:
                log[index] = None
                return
        raise ScenarioError(f"node {i} has no {kind}")

    def produce(self, i: int, *names: str) -> None:
        """Propose the named messages at node `i` as one batch."""
        drafts = tuple(RunDraft(b"", (name.encode(),)) for name in names)
        first = self._propose(i, drafts, names[0])
        if first is not None:
            epoch = self.pending[names[0]][1] if names[0] in self.pending else self._epoch(i)
            for offset, name in enumerate(names):
                self.lsns[name] = (epoch, first + offset)

    def ack(self, i: int, name: str) -> None:
        """Propose an ack of the named message at node `i`."""
        epoch, seq = self.lsns[name]
        self._propose(i, (AckDraft(((epoch, seq, seq),)),), f"ack {name}")

    def _epoch(self, i: int) -> int:
        core = self.nodes[i].core
        return 0 if core is None else core.epoch(PARTITION)

    def _propose(self, i: int, drafts: tuple[Any, ...], operation: str) -> int | None:
        core = self.nodes[i].core
        self.outcomes[operation] = "refused"
        if core is None:
            return None
        [first], effects = core.propose_all([(PARTITION, drafts)], self.now_ms)
        if not first:
            return None
        del self.outcomes[operation]
        self.pending[operation] = (i, core.epoch(PARTITION), first + len(drafts) - 1)
        self.run(i, effects)
        return first

    def stop(self, i: int) -> None:
        """Make node `i` hand over its leadership, as on SIGTERM."""
        core = self.nodes[i].core
        if core is not None:
            self.run(i, core.transfer_all(self.now_ms))

    def damage(self, i: int, name: str) -> None:
        """Make the running node `i` find the named message's body unreadable."""
        core = self.nodes[i].core
        epoch, seq = self.lsns[name]
        if core is not None:
            self.run(i, core.on_damage(PARTITION, ((epoch, seq, seq),), self.now_ms))

    # Expectations

    def expect(self, expected: dict[str, Any]) -> None:
        """Raise `ScenarioError` unless the cluster matches every expectation."""
        serving = [
            i
            for i, node in enumerate(self.nodes)
            if node.core is not None and node.core.may_serve(PARTITION, self.now_ms)
        ]
        for key, value in expected.items():
            if key == "owner":
                actual: Any = serving[0] if serving else None
            elif key == "outcome":
                actual = {
                    operation: "pending"
                    if operation in self.pending
                    else self.outcomes.get(operation)
                    for operation in value
                }
            elif key == "held":
                actual = {name: self._held(int(name)) for name in value}
                value = {name: sorted(names) for name, names in value.items()}
            elif key == "status":
                actual = {name: self._state(int(name)).status.name.lower() for name in value}
            elif key == "replicas":
                actual = {name: sorted(self._state(int(name)).replicas) for name in value}
            elif key == "ring":
                actual = {name: self._ring(int(name)) for name in value}
            elif key == "in_flight":
                actual = {
                    pair: len(self.links[int(pair.split(">")[0]), int(pair.split(">")[1])])
                    for pair in value
                }
            else:
                raise ScenarioError(f"unknown expectation {key!r}")
            if actual != value:
                raise ScenarioError(
                    f"{key} is {_name_nodes(key, actual)}, expected {_name_nodes(key, value)}"
                )

    def _ring(self, i: int) -> int:
        core = self.nodes[i].core
        return 0 if core is None else core.ring.version

    def _state(self, i: int) -> PartitionState:
        core = self.nodes[i].core
        return replay(self.nodes[i].log) if core is None else core.state(PARTITION)

    def _held(self, i: int) -> list[str]:
        names = {lsn: name for name, lsn in self.lsns.items()}
        return sorted(names.get(lsn, str(lsn)) for lsn in list_lsns(self._state(i).held))


STEPS = {
    *("sync", "hold_sync", "release_sync", "deliver", "deliver_one", "deliver_last", "duplicate"),
    *("drop", "wait", "sleep", "tick", "settle", "cut", "heal", "isolate", "heal_all", "crash"),
    *("restart", "wipe", "corrupt", "produce", "ack", "stop", "damage", "expect"),
    *("join", "leave", "forget_ring", "say", "drop_one", "timeout", "cut_both", "heal_both"),
}
