"""Tests that data written by earlier releases can still be read.

The first two archives in `fixtures/` contain the data directories of a three-node cluster. It ran
with `--snapshot_entries=12`, was brought to the state in `EXPECTED`, and was then stopped with
`kill -9`. The last three grants, cid's wait and the release of bob's shared hold came after the
snapshot. The archives omit only SQLite's `-shm` files, which it recreates, and the empty `reserve`
files.

* `first-format.zip` was written by commit fe99f0f.
* `second-format.zip` was written by commit 30aec51. In it, the first configuration lists all nodes
  and their stores, node2 moved after the snapshot, batches have a rules version, and bob's last
  keepalive lists tokens.

`third-format.zip` contains a single node that restored `backup-format-1.json`. Its snapshot has a
waiter with a value, and its log has a hold with a minimum hold time.

`fourth-format.zip` contains a single node whose tokens were raised. Its snapshot records that ann
has released a lock since. Its log revokes a hold of bob.

`fifth-format.zip` contains a single node whose `identity.json` has a checksum, and whose database
uses `auto_vacuum`. Its log grants ann the lock `a`.

`sixth-format.zip` contains a salvaged single node with the same lock. It has `salvaged.json`,
`directory.json` and `sightings.json`.

`seventh-format.zip` contains a single node with rules version 4. Its snapshot has a waiter with
`holding` and the withdrawn request `early`. Its log has another such waiter, and withdraws `late`.

`eighth-format.zip` contains a single node with rules version 5. Its snapshot has a session whose
latest request has the number 2. Its log starts a second session with the same number.

`ninth-format.zip` contains two single nodes with rules version 6. On both, ann has acquired the
shared lock `a`, upgraded it with the requests `second` and `third`, and withdrawn `second`. In
`snapshot/`, only the withdrawal follows the snapshot. `log/` has no snapshot.

Do not regenerate these files. Any new format must be able to read these exact bytes.
"""

import json
import shutil
from pathlib import Path

import msgspec
import pytest

from lock_manager.api.backup import RestoreBody
from lock_manager.api.backup_conversion import restore_command
from lock_manager.core.locks import views
from lock_manager.core.locks.commands import (
    Acquire,
    Batch,
    Keepalive,
    LockRequest,
    LockType,
    Withdraw,
    decode_batch,
    fingerprint,
)
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.replies import (
    Acquired,
    LeaseLost,
    Queued,
    Renewed,
    Superseded,
    Withdrawn,
)
from lock_manager.core.raft import EntryKind, RaftConfig, RaftCore, RestoredState
from lock_manager.core.raft.messages import Configuration
from lock_manager.storage import Owner, Store
from lock_support import snapshot_codec

FIXTURES = Path(__file__).parents[2] / "fixtures"
DAY_MS = 86_400_000

# Lock name -> (holders as (client, type, token, has a lease), waiters)
EXPECTED = {
    "exclusive": ([("ann", "exclusive", 1, False)], ["bob", "cid"]),
    "shared": ([("ann", "shared", 2, False)], []),
    "semaphore": ([("ann", "semaphore", 4, False)], []),
    "leased": ([("ann", "exclusive", 5, True)], []),
    "left": ([("cid", "exclusive", 6, False)], []),
    "right": ([("cid", "shared", 6, False)], []),
    "after": ([("ann", "exclusive", 21, False)], []),
    "leased-after": ([("bob", "exclusive", 22, True)], []),
}
# (lock, client, value, whether it was released)
BACKUP_HOLDS = [
    ("job", "bob", "", True),
    ("leader", "ann", "café:80", False),
    ("semaphore", "cid", "", False),
]


def open_store(path: Path) -> Store:
    stored = json.loads((path / "identity.json").read_bytes())
    return Store.open(path, Owner(**stored["owner"]))


def make_retry(
    client: str, request_id: str, *lock_requests: LockRequest, wait_ms: int = 10_000
) -> Acquire:
    """Rebuild an acquire command that is in the archive's reply cache."""
    command = Acquire(client, lock_requests, wait_ms, 0, request_id)
    return Acquire(client, lock_requests, wait_ms, 0, request_id, fingerprint(command))


@pytest.mark.parametrize("number", [1, 2, 3])
async def test_first_format_is_readable(tmp_path: Path, number: int) -> None:
    shutil.unpack_archive(FIXTURES / "first-format.zip", tmp_path)
    store = open_store(tmp_path / f"node{number}")
    restored = store.restored
    assert restored.hard_state.term == 1
    assert restored.hard_state.voted_for == 3
    assert (restored.snapshot.index, restored.entries[-1].index) == (36, 44)
    assert {peer.node_id for peer in store.peers.values()} == {"node1", "node2", "node3"} - {
        f"node{number}"
    }

    config = RaftConfig(node_id=number, bootstrap=Configuration())
    core = RaftCore(config, restored, lambda limit: 0, 0)
    assert [member.name for member in core.configuration.members] == ["node1", "node2", "node3"]
    assert core.configuration.voters == {1, 2, 3}
    store_ids = {member.node_id: member.store_id for member in core.configuration.members}
    assert store_ids[number] == store.store_id
    assert all(
        store_ids[peer_position] == peer.store_id for peer_position, peer in store.peers.items()
    )

    machine = replay(restored)
    assert not any(batch.rules for batch in batches(restored))
    assert_expected_state(machine, restored.entries[-1].index)
    await store.close()


@pytest.mark.parametrize("number", [1, 2, 3])
async def test_second_format_is_readable(tmp_path: Path, number: int) -> None:
    shutil.unpack_archive(FIXTURES / "second-format.zip", tmp_path)
    store = open_store(tmp_path / f"node{number}")
    restored = store.restored
    assert (restored.hard_state.term, restored.hard_state.voted_for) == (2, 1)
    assert (restored.snapshot.index, restored.entries[-1].index) == (36, 46)
    assert store.moved == (number == 2)

    config = RaftConfig(node_id=number, bootstrap=Configuration())
    members = RaftCore(config, restored, lambda limit: 0, 0).configuration.members
    assert [(member.name, member.voter) for member in members] == [
        ("node1", True),
        ("node2", True),
        ("node3", True),
    ]
    assert members[number - 1].store_id == store.store_id
    assert (members[1].raft_addr, members[1].http_addr) == ("127.0.0.1:21120", "127.0.0.1:21121")

    machine = replay(restored)
    assert {batch.rules for batch in batches(restored)} == {1}
    (renewed,) = views.lock_view(machine, "leased-after", machine.now_ms).holders
    assert renewed.expires_in_ms == 2 * DAY_MS
    assert_expected_state(machine, restored.entries[-1].index)
    await store.close()


def batches(restored: RestoredState) -> list[Batch]:
    """Return the command batches that follow the snapshot in the log."""
    return [
        decode_batch(entry.payload)
        for entry in restored.entries
        if entry.index > restored.snapshot.index and entry.kind is EntryKind.COMMAND
    ]


def replay(restored: RestoredState) -> LockMachine:
    """Restore the snapshot and apply the rest of the log."""
    machine = snapshot_codec.restore(restored.snapshot.data)
    assert len(machine.table.locks) == 6
    for entry in restored.entries:
        if entry.index > restored.snapshot.index and entry.kind is EntryKind.COMMAND:
            machine.apply(entry.index, decode_batch(entry.payload))
    return machine


def assert_expected_state(machine: LockMachine, last_index: int) -> None:
    assert describe_locks(machine) == EXPECTED
    assert machine.table.last_token == 22

    # The reply cache is intact: a retry gets its original reply or its position in the queue.
    left, right = LockRequest("left"), LockRequest("right", LockType.SHARED)
    outcomes = machine.apply(
        last_index + 1,
        Batch(
            machine.now_ms,
            [
                make_retry("cid", "both", left, right),
                make_retry("bob", "waits-1", LockRequest("exclusive"), wait_ms=DAY_MS),
            ],
        ),
    )
    granted, queued = outcomes.replies
    assert isinstance(granted, Acquired)
    assert granted.fencing_token == 6
    assert isinstance(queued, Queued)
    assert describe_locks(machine) == EXPECTED


def describe_locks(machine: LockMachine) -> dict[str, object]:
    locks = [views.lock_view(machine, name, machine.now_ms) for name in machine.table.locks]
    return {
        lock.lock_name: (
            [
                (
                    holder.client_id,
                    holder.lock_type,
                    holder.fencing_token,
                    holder.expires_in_ms is not None,
                )
                for holder in lock.holders
            ],
            [waiter.client_id for waiter in lock.waiters],
        )
        for lock in locks
    }


async def test_third_format_is_readable(tmp_path: Path) -> None:
    shutil.unpack_archive(FIXTURES / "third-format.zip", tmp_path)
    store = open_store(tmp_path / "node1")
    machine = snapshot_codec.restore(store.restored.snapshot.data)
    for index, batch in enumerate(batches(store.restored), machine.applied_index + 1):
        machine.apply(index, batch)
    await store.close()
    assert describe_holds(machine) == [("after", "ann", "late", True), *BACKUP_HOLDS]
    (waiter,) = machine.table.waiters.values()
    assert waiter.options.value == "next:80"
    assert machine.table.token_floor == machine.table.last_token - 1 == 1798279235373044


def test_first_backup_format_is_readable() -> None:
    body = msgspec.json.decode((FIXTURES / "backup-format-1.json").read_bytes(), type=RestoreBody)
    machine = LockMachine()
    # The explicit token makes the test independent of this machine's clock.
    machine.apply(
        1, Batch(0, [restore_command(msgspec.structs.replace(body, min_fencing_token=4))])
    )
    assert describe_holds(machine) == BACKUP_HOLDS
    assert machine.table.hold_of("semaphore", "cid").keep_until_ms == DAY_MS


def describe_holds(machine: LockMachine) -> list[tuple[str, str, str, bool]]:
    return sorted(
        (name, holder.client_id, holder.value, holder.released)
        for name in machine.table.locks
        for holder in views.lock_view(machine, name, machine.now_ms).holders
    )


async def test_fourth_format_is_readable(tmp_path: Path) -> None:
    shutil.unpack_archive(FIXTURES / "fourth-format.zip", tmp_path)
    store = open_store(tmp_path / "node1")
    machine = snapshot_codec.restore(store.restored.snapshot.data)
    assert machine.data_loss is not None
    for index, batch in enumerate(batches(store.restored), machine.applied_index + 1):
        machine.apply(index, batch)
    await store.close()
    keepalives = [Keepalive(client) for client in ("ann", "bob", "cid")]
    outcomes = machine.apply(machine.applied_index + 1, Batch(machine.now_ms, keepalives))
    assert outcomes.replies == [Renewed(0), Renewed(0, ("revoked",)), LeaseLost(())]


@pytest.mark.parametrize(("name", "token_floor"), [("fifth", 0), ("sixth", 1798617543538786)])
async def test_latest_formats_are_readable(tmp_path: Path, name: str, token_floor: int) -> None:
    shutil.unpack_archive(FIXTURES / f"{name}-format.zip", tmp_path)
    store, machine = open_store(tmp_path / "node1"), LockMachine()
    assert store.token_floor == token_floor
    for index, batch in enumerate(batches(store.restored), 1):
        machine.apply(index, batch)
    await store.close()
    assert describe_holds(machine) == [("a", "ann", "", False)]


async def test_seventh_format_is_readable(tmp_path: Path) -> None:
    shutil.unpack_archive(FIXTURES / "seventh-format.zip", tmp_path)
    store = open_store(tmp_path / "node1")
    machine = snapshot_codec.restore(store.restored.snapshot.data)
    assert list(machine.table.keepers) == [("a", 1)]
    for index, batch in enumerate(batches(store.restored), machine.applied_index + 1):
        machine.apply(index, batch)
    await store.close()
    assert [waiter.holding for waiter in machine.table.waiters.values()] == [{"a": 1}, {}]
    copies = [Acquire("ann", (LockRequest("c"),), request_id=name) for name in ("early", "late")]
    outcomes = machine.apply(machine.applied_index + 1, Batch(machine.now_ms, copies))
    assert outcomes.replies == [Withdrawn()] * 2


async def test_eighth_format_is_readable(tmp_path: Path) -> None:
    shutil.unpack_archive(FIXTURES / "eighth-format.zip", tmp_path)
    store = open_store(tmp_path / "node1")
    machine = snapshot_codec.restore(store.restored.snapshot.data)
    assert len(machine.reply_cache.sessions) == 1
    for index, batch in enumerate(batches(store.restored), machine.applied_index + 1):
        machine.apply(index, batch)
    await store.close()
    keys = [f"session:{session:024}:1" for session in (1, 2)]
    copies = [Acquire("ann", (LockRequest("c"),), request_id=key) for key in keys]
    outcomes = machine.apply(machine.applied_index + 1, Batch(machine.now_ms, copies))
    assert outcomes.replies == [Superseded()] * 2


@pytest.mark.parametrize("name", ["snapshot", "log"])
async def test_ninth_format_is_readable(tmp_path: Path, name: str) -> None:
    shutil.unpack_archive(FIXTURES / "ninth-format.zip", tmp_path)
    store = open_store(tmp_path / name)
    machine = (
        LockMachine() if name == "log" else snapshot_codec.restore(store.restored.snapshot.data)
    )
    for index, batch in enumerate(batches(store.restored), machine.applied_index + 1):
        machine.apply(index, batch)
    await store.close()
    for request_id, lock_type, token in (("second", "exclusive", 2), ("third", "shared", 1)):
        batch = Batch(machine.now_ms, [Withdraw("ann", request_id)])
        machine.apply(machine.applied_index + 1, batch)
        assert describe_locks(machine) == {"a": ([("ann", lock_type, token, False)], [])}
