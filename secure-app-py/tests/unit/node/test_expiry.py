"""Model-based tests that exactly the expired values are destroyed, on both nodes.

The tests use real databases, a virtual clock and seeded crashes. Set SIM_SEEDS=2000 for a longer
run.
"""

import random
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from secure_store.core.access.tokens import TokenSet
from secure_store.core.keyspace import plan
from secure_store.core.keyspace.changes import Genesis, decode_changes, encode_changes
from secure_store.core.keyspace.kv import CorruptDataError
from secure_store.core.replication.records import EMPTY_LOG, Position, Record, next_record
from secure_store.storage.database.database import Database
from secure_store.storage.keyring import Keyring
from secure_store.storage.view import StoreView
from testkit.sim import seeds

KEYS = ("a", "a/b", "c", "d")


@dataclass
class NodeStorage:
    """One node's database. After a crash, unapplied records are replayed from the log."""

    path: Path
    keyring: Keyring
    unapplied: list[Record] = field(default_factory=list)

    def open(self) -> None:
        self.database = Database(self.path, self.keyring, writable=True)
        self.view = StoreView(Database(self.path, self.keyring), None)
        for record in self.database.read_log(self.database.applied().seq, 1 << 30, 1 << 30) or ():
            self.make_visible(record)

    def append(self, record: Record) -> None:
        with self.database.transaction():
            self.database.append((record,))
        self.make_visible(record)

    def make_visible(self, record: Record) -> None:
        changes = decode_changes(record.payload)
        self.view.append(changes, record.seq)
        self.view.make_visible(changes, record.seq)
        self.unapplied.append(record)

    def apply_pending(self) -> None:
        if self.unapplied:
            with self.database.transaction():
                self.database.apply_records(tuple(self.unapplied), TokenSet(), 0)
            self.view.on_applied(self.unapplied[-1].seq)
            self.unapplied.clear()

    def crash(self) -> None:
        self.database.close()
        self.unapplied.clear()
        self.open()


@dataclass
class Model:
    """The expected versions of each key, as [value, expires_ms or 0, destroyed] lists."""

    keys: dict[str, list[list]] = field(default_factory=dict)


class Simulation:
    """Random writes, expiries and crashes on two databases, mirrored in a `Model`."""

    def __init__(self, seed: int, directory: Path, keyring: Keyring) -> None:
        self.rng = random.Random(seed)
        self.now_ms = 1_000
        self.last: Position = EMPTY_LOG
        self.model = Model()
        self.nodes = [NodeStorage(directory / f"{seed}-{n}.db", keyring) for n in range(2)]
        for node in self.nodes:
            node.open()
        self.commit((Genesis(b"t" * 32),))

    def commit(self, changes: tuple) -> None:
        record = next_record("c", self.last, 1, encode_changes(changes))
        self.last = record.position
        for node in self.nodes:
            node.append(record)

    def write(self, *ops: plan.Op) -> bool:
        """Plan and commit a write. Return False if the planner rejects it."""
        try:
            planned = plan.plan(plan.Write(ops, lambda _: b""), self.nodes[0].view, self.now_ms)
        except plan.OperationFailedError:
            return False
        if planned.changes:
            self.commit(planned.changes)
        return True

    def step(self) -> None:
        """Perform one random action: change a key, apply records, crash, or advance the clock."""
        rng, key = self.rng, self.rng.choice(KEYS)
        versions = self.model.keys.get(key, [])
        match rng.randrange(9):
            case 0 | 1 | 2:
                ttl_ms = rng.choice((None, None, 5, 20, 60))
                value = f"{self.last.seq}".encode()
                # The store keeps only 20 versions, and the model has no such limit, so stay below
                # it.
                if len(versions) < 19:
                    assert self.write(plan.SetOp(key, value, None, ttl_ms))
                    expires_ms = self.now_ms + ttl_ms if ttl_ms else 0
                    self.model.keys.setdefault(key, versions).append([value, expires_ms, False])
            case 3 if versions:
                number = rng.randrange(len(versions)) + 1
                if self.write(plan.DestroyOp(key, number)):
                    versions[number - 1][2] = True
            case 4 if versions and rng.random() < 0.3:
                assert self.write(plan.DestroyOp(key, None))
                del self.model.keys[key]
            case 5:
                self.write(plan.DeleteOp(key))
            case 6:
                rng.choice(self.nodes).apply_pending()
            case 7:
                rng.choice(self.nodes).crash()
            case _:
                self.now_ms += rng.choice((1, 4, 15))

    def sweep(self) -> None:
        """Destroy all expired values, as `node/expiry.py` does."""
        for node in self.nodes:
            node.apply_pending()
        while expired := self.nodes[0].view.due(self.now_ms, self.rng.choice((1, 3, 50))):
            assert self.write(*(plan.ExpireOp(key, version) for key, version in expired))
            for node in self.nodes:
                node.apply_pending()

    def check_against_model(self) -> int:
        """Expire values in the model, and compare it with both databases.

        Return the number of values that have newly expired.
        """
        destroyed_count = 0
        for key, versions in self.model.keys.items():
            for version in versions:
                is_expired = version[1] and self.now_ms >= version[1]
                destroyed_count += bool(is_expired and not version[2])
                version[2] = version[2] or bool(is_expired)
            for node in self.nodes:
                state = node.database.key_state(key)
                assert state is not None
                assert [v.destroyed for v in state.versions] == [v[2] for v in versions]
                stored = [node.database.value(key, n) for n in range(1, len(versions) + 1)]
                assert stored == [
                    None if is_destroyed else value for value, _, is_destroyed in versions
                ]
        for node in self.nodes:
            node.database.check_rows()
            states = node.database.keys_from("", 100)
            assert {key for key, _ in states} == set(self.model.keys)
            expected = sorted((s.due_ms, key) for key, s in states if s.due_ms)
            assert node.database.db.execute("SELECT * FROM due").fetchall() == expected
        return destroyed_count


def test_exactly_expired_values_are_destroyed_on_both_nodes(tmp_path: Path) -> None:
    keyring = Keyring.open_or_create(tmp_path / "keyring.json", b"m" * 32)
    destroyed_count = 0
    for seed in seeds(6):
        simulation = Simulation(seed, tmp_path, keyring)
        for _ in range(4):
            for _ in range(simulation.rng.randrange(5, 40)):
                simulation.step()
            simulation.sweep()
            destroyed_count += simulation.check_against_model()
        for node in simulation.nodes:
            node.database.close()
    assert destroyed_count > 5, "too few values expired for a meaningful test"


def test_snapshot_rebuilds_expiry_index(tmp_path: Path) -> None:
    keyring = Keyring.open_or_create(tmp_path / "keyring.json", b"m" * 32)
    simulation = Simulation(1, tmp_path, keyring)
    assert simulation.write(plan.SetOp("k", b"1", None, 50))
    for node in simulation.nodes:
        node.apply_pending()
    new_node = NodeStorage(tmp_path / "other.db", keyring)
    new_node.open()
    source = simulation.nodes[0].database
    with new_node.database.transaction():
        new_node.database.stage(tuple(source.snapshot_rows()), first=True)
        new_node.database.install(source.applied(), source.load_state())
    new_node.database.check_rows()
    assert new_node.database.due(simulation.now_ms + 49, 10) == []
    assert new_node.database.due(simulation.now_ms + 50, 10) == ["k"]


def test_deleted_expiry_index_row_is_detected(tmp_path: Path) -> None:
    keyring = Keyring.open_or_create(tmp_path / "keyring.json", b"m" * 32)
    simulation = Simulation(2, tmp_path, keyring)
    assert simulation.write(plan.SetOp("k", b"1", None, 50))
    node = simulation.nodes[0]
    node.apply_pending()
    node.database.db.execute("DELETE FROM due")
    with pytest.raises(CorruptDataError):
        node.database.check_rows()


def test_recreated_key_is_not_destroyed_by_stale_expiry(tmp_path: Path) -> None:
    keyring = Keyring.open_or_create(tmp_path / "keyring.json", b"m" * 32)
    simulation = Simulation(3, tmp_path, keyring)
    assert simulation.write(plan.SetOp("k", b"1", None, 50))
    simulation.nodes[0].apply_pending()
    simulation.now_ms += 60
    (expired,) = simulation.nodes[0].view.due(simulation.now_ms, 10)
    assert simulation.write(plan.DestroyOp("k", None))
    assert simulation.write(plan.SetOp("k", b"anew"))
    position_before = simulation.last
    assert simulation.write(plan.ExpireOp(*expired))
    assert simulation.last == position_before, "a value that has time left was destroyed"
