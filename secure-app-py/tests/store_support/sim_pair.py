"""The workload and the safety checks of the simulated pair.

A write is "degraded" if the primary acknowledged it alone, without the replica. A forced promotion
may lose such writes. The old primary must then keep them in its quarantine, a copy of the data that
it had to discard.
"""

from dataclasses import dataclass
from typing import Any

from secure_store.core.replication.messages import Mode, Role
from secure_store.core.replication.pair import PairState
from secure_store.core.replication.records import Record
from store_support.invariants import check_early_sends, check_node, check_pair
from store_support.sim_node import SimNode
from store_support.sim_witness import WITNESS
from testkit.sim import TIMED_OUT, Harness, Host, World


@dataclass(frozen=True, slots=True)
class Settings:
    """The parameters of a scenario."""

    mode: Mode
    promotes: bool = False
    force: bool = False
    has_witness: bool = False
    writers: int = 3
    end_ms: int = 8_000  # When the workload ends.


class PairHarness(Harness[SimNode]):
    """A harness that checks that no acknowledged write is lost and that the log never forks."""

    settings = Settings(Mode.AVAILABLE)

    def __init__(self, world: World[SimNode]) -> None:
        super().__init__(world)
        self.acknowledged_writes: list[
            tuple[bytes, int, int, bool]
        ] = []  # (payload, epoch, seq, degraded)
        self.durable_hashes: dict[str, set[bytes]] = {name: set() for name in world.names}
        self.visible_hash: dict[int, bytes] = {}
        self.nodes_with_replica_flag = {"A"}  # The nodes that are started with --replica.
        self.has_forced_promotion = False
        self.newest_epoch = 0
        self.read_seq = 0  # The highest sequence number that a primary has made readable.

    def build(self, host: Host) -> SimNode:
        return SimNode(host, self, WITNESS if self.settings.has_witness else "")

    def pair(self) -> dict[str, SimNode]:
        """Return the running nodes, without the witness."""
        return {
            name: node
            for name, node in self.world.nodes.items()
            if isinstance(node, SimNode) and hasattr(node, "state")
        }

    # Reports from the nodes

    def note_durable(self, node: SimNode) -> None:
        """Record which log records are durable on a node."""
        name = node.host.name
        for record in node.disk.log():
            if record.seq <= node.state.durable_seq:
                self.durable_hashes[name].add(record.hash)

    def on_visible(self, node: SimNode, record: Record) -> None:
        """Check that no other record with this sequence number has ever been visible."""
        first_hash = self.visible_hash.setdefault(record.seq, record.hash)
        if not self.has_forced_promotion:
            assert first_hash == record.hash, f"two different records were visible at {record.seq}"

    def on_reset(self, node: SimNode) -> None:
        node.host.cover("reset")

    def on_acknowledged(self, node: SimNode, payload: bytes, decided: Any) -> None:
        """Record an acknowledged write, and check that the node was allowed to acknowledge it."""
        state = node.state
        self.acknowledged_writes.append(
            (payload, state.desired.epoch, decided.seq, decided.degraded)
        )
        node.host.cover("degraded_ack" if decided.degraded else "ack")
        latest_epoch = max(epoch for _, epoch, _, _ in self.acknowledged_writes)
        if not self.has_forced_promotion:
            assert state.desired.epoch == latest_epoch, "an old primary acknowledged a write"
        record = next((r for r in node.disk.log() if r.seq == decided.seq), None)
        if record is None or not state.wants_replica:
            return
        own_name, peer = node.host.name, node.peer
        assert record.hash in self.durable_hashes[own_name] or decided.seq <= state.durable_seq
        if decided.degraded:
            is_allowed = not state.durable.in_step or decided.seq <= state.barrier_seq
            assert is_allowed, "acknowledged alone while the in-step flag was durably set"
        else:
            assert record.hash in self.durable_hashes[peer], "acknowledged before both disks had it"
        if state.durable.mode is Mode.STRICT:
            assert not decided.degraded, "strict mode acknowledged alone"

    # Workload and checks

    def begin(self) -> None:
        for number in range(self.settings.writers):
            self.world.spawn(self.run_writer(f"w{number}"))
        if self.settings.promotes:
            self.world.spawn(self.run_promotions())

    def check(self, name: str) -> None:
        """Check the invariants of the named node and of the pair."""
        states = {n: node.state for n, node in self.pair().items()}
        if name in states:
            check_node(states[name])
            check_early_sends(states[name])
        check_pair(states)
        if name in states and not self.has_forced_promotion:
            self.check_reads(states[name])

    def check_reads(self, state: PairState) -> None:
        """Check that reads at the newest primary never return older data, even across restarts."""
        if not state.is_primary or state.has_unconfirmed_tail():
            return
        self.newest_epoch = max(self.newest_epoch, state.durable.epoch)
        if state.durable.epoch == self.newest_epoch:
            assert state.visible_seq >= self.read_seq, "a read went back in time"
            self.read_seq = state.visible_seq

    async def run_writer(self, writer_name: str) -> None:
        world = self.world
        target = "A"
        for i in range(self.settings.end_ms // 40):
            if world.clock.now_ms > self.settings.end_ms:
                return
            payload = f"{writer_name}-{i}".encode()
            reply = world.promise(timeout_ms=4_000)
            world.submit(target, lambda node, p=payload, r=reply: node.submit(p, r))
            response = await reply
            kind = "lost" if response is TIMED_OUT else response[0]
            world.coverage.hit(f"write_{kind}")
            if kind == "not_primary" or (kind != "ok" and world.rng.random() < 0.3):
                target = "B" if target == "A" else "A"
            await world.sleep_ms(world.rng.choice((0, 1, 20, 150)))

    async def run_promotions(self) -> None:
        world = self.world
        for _ in range(self.settings.end_ms // 2_000):
            await world.sleep_ms(world.rng.uniform(300, 2_000))
            if world.clock.now_ms > self.settings.end_ms:
                return
            target = world.rng.choice(("A", "B"))
            force = self.settings.force and world.rng.random() < 0.8
            node = world.node(target)
            if force and node is not None and node.state.desired.role is Role.REPLICA:
                self.has_forced_promotion = True
            reply = world.promise(timeout_ms=5_000)
            world.submit(target, lambda node, f=force, r=reply: node.promote(f, r))
            response = await reply
            if response is not TIMED_OUT:
                world.coverage.hit("promoted" if response.ok else "promotion_refused")

    def finish(self) -> None:
        """Check that the nodes have converged, and account for every acknowledged write."""
        nodes = self.pair()
        states = {name: node.state for name, node in nodes.items()}
        primaries = [n for n in nodes.values() if n.state.is_primary]
        assert len(primaries) == 1, f"primaries: {[s.desired for s in states.values()]}"
        (primary,) = primaries
        assert not primary.state.conflict_reason, primary.state.conflict_reason
        replica = next(n for n in nodes.values() if n is not primary)
        assert primary.state.session is not None, "the nodes did not reconnect"
        assert primary.state.session.phase.value == "live", primary.state.session.phase
        assert primary.contents() == replica.contents(), "the nodes hold different data"
        retained = set(primary.contents())
        quarantined = {p for n in nodes.values() for p in n.disk.get("quarantine", ())}
        for payload, epoch, seq, degraded in self.acknowledged_writes:
            if payload in retained:
                continue
            assert self.has_forced_promotion, (
                f"acknowledged write {payload!r} ({epoch}, {seq}) was lost"
            )
            self.check_lost_write(payload, degraded, quarantined)
        assert len(retained) == len(primary.contents()), "a write was applied twice"

    def check_lost_write(self, payload: bytes, degraded: bool, quarantined: set[bytes]) -> None:
        """Check an acknowledged write that is missing after a forced promotion."""
        assert degraded, f"{payload!r} was on both disks and was lost"
        assert payload in quarantined, f"{payload!r} was neither kept nor quarantined"
        self.world.coverage.hit("quarantined_ack")
