"""Tests of `LockNode` in a single-node cluster, with a real store and no peers."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from lock_manager.config import parse
from lock_manager.core.locks.commands import (
    RULES_VERSION,
    Acquire,
    Batch,
    Command,
    LeaderStarted,
    LockRequest,
    Release,
    decode_batch,
    encode_batch,
)
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.replies import Acquired, Released, Reply, TimedOut
from lock_manager.core.raft import (
    BootstrapStatus,
    Configuration,
    EntryKind,
    HardState,
    LogEntry,
    Member,
    Persist,
    Role,
    Snapshot,
)
from lock_manager.metrics import Metrics
from lock_manager.node.lifecycle.closed_directory import ClosedDirectory
from lock_manager.node.node import LockNode
from lock_manager.node.results import NotLeaderError
from lock_manager.storage import Owner, Store, StoreFailedError
from lock_manager.vendor.nodekit.http.errors import ApiError
from lock_manager.vendor.nodekit.http.events import EventHub
from lock_support import snapshot_codec
from testkit.cluster import until

OWNER = Owner("node1", 1, "127.0.0.1:7000", "127.0.0.1:8000")


class SingleNode:
    """A node with its store, which records every batch that it applies."""

    def __init__(self, path: Path, **other_flags: str) -> None:
        flags = {
            "id": "node1",
            "raft_addr": OWNER.raft_addr,
            "http_addr": OWNER.http_addr,
            "peers": "127.0.0.1:7000",
            "peer_http_addrs": "127.0.0.1:8000",
            "data_dir": str(path),
            **other_flags,
        }
        config = self.config = parse([f"--{name}={value}" for name, value in flags.items()], {})
        directory = ClosedDirectory(config)
        directory.lifecycle.load(directory.inspect())
        self.store = directory.open_store()
        self.node = LockNode(config, directory, self.store, Metrics(), EventHub())
        self.batches: list[Batch] = []
        apply = self.node._apply

        def record_and_apply(entry: LogEntry) -> None:
            if entry.kind is EntryKind.COMMAND:
                self.batches.append(decode_batch(entry.payload))
            apply(entry)

        self.node._apply = record_and_apply  # type: ignore[method-assign]

    def start(self) -> None:
        self.node.start()

    async def wait_until_ready(self) -> None:
        await until(lambda: self.node.monitor.not_ready_reason() is None)


async def execute(node: LockNode, command: Command) -> Reply:
    """Submit a command and wait for its reply. Canceling the call abandons the request."""
    future: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
    pending = node.service.submit(command, future)
    try:
        return await future
    except asyncio.CancelledError:
        node.service.abandon(pending)
        raise


@pytest.fixture
async def single_node(tmp_path: Path) -> AsyncIterator[SingleNode]:
    single_node = SingleNode(tmp_path / "data")
    yield single_node
    await single_node.node.stop()
    await single_node.store.close()


def acquire(client: str, wait_ms: int = 10_000) -> Acquire:
    return Acquire(client, (LockRequest("a"),), wait_ms)


async def test_coordinator_does_not_bootstrap_until_it_reaches_every_node(tmp_path: Path) -> None:
    """The coordinator is the node with the lowest ID, which writes the first configuration."""
    coordinator = SingleNode(
        tmp_path,
        peers="127.0.0.1:7000,127.0.0.1:7001,127.0.0.1:7002",
        peer_http_addrs="127.0.0.1:8000,127.0.0.1:8001,127.0.0.1:8002",
        election_timeout_ms="3600000",
    )
    links = coordinator.node.links = Mock(failures={})
    coordinator.node.start()
    for connected, member_count in (({2}, 0), ({2, 3}, 3)):  # At first, node 3 is unreachable.
        links.connected = connected
        for peer in (2, 3):
            member = Member(node_id=peer, name=f"node{peer}", store_id=f"store{peer}")
            status = BootstrapStatus(sender=peer, to=1, term=0, member=member, payload=b"")
            coordinator.node.on_messages(peer, [status])
        assert len(coordinator.node._core.configuration.members) == member_count
    await coordinator.node.stop()
    await coordinator.store.close()


async def test_leader_started_precedes_requests_from_same_iteration(
    single_node: SingleNode,
) -> None:
    node = single_node.node
    early_replies: list[asyncio.Future[Any]] = []
    on_persisted = node._on_persisted

    def submit_on_election(seq: int) -> None:
        on_persisted(seq)
        if node._core.role is Role.LEADER and not early_replies:
            early_replies.append(asyncio.get_running_loop().create_future())
            node.service.submit(acquire("ann"), early_replies[0])

    node._on_persisted = submit_on_election  # type: ignore[method-assign]
    single_node.start()
    await single_node.wait_until_ready()
    assert isinstance(await early_replies[0], Acquired)
    assert isinstance(single_node.batches[0].commands[0], LeaderStarted)
    assert {batch.rules for batch in single_node.batches} == {RULES_VERSION}


async def test_concurrent_requests_share_batches(single_node: SingleNode) -> None:
    single_node.start()
    await single_node.wait_until_ready()
    initial_batch_count = len(single_node.batches)
    tasks = [asyncio.create_task(execute(single_node.node, acquire("ann"))) for _ in range(200)]
    assert all(isinstance(reply, Acquired) for reply in await asyncio.gather(*tasks))
    assert len(single_node.batches) - initial_batch_count < 10


async def test_idle_leader_times_out_waiters(single_node: SingleNode) -> None:
    single_node.start()
    await single_node.wait_until_ready()
    await execute(single_node.node, acquire("ann"))
    assert isinstance(await execute(single_node.node, acquire("bob", wait_ms=50)), TimedOut)
    assert single_node.batches[-1].commands == []


async def test_canceled_request_leaves_queue(single_node: SingleNode) -> None:
    single_node.start()
    await single_node.wait_until_ready()
    await execute(single_node.node, acquire("ann"))
    waiting = asyncio.create_task(execute(single_node.node, acquire("bob")))
    await until(lambda: single_node.node.service.lock_view("a").waiters)
    waiting.cancel()
    await until(lambda: not single_node.node.service.lock_view("a").waiters)
    assert await execute(single_node.node, Release("ann", "a")) == Released("a", "ann")
    assert single_node.node.service.lock_view("a").holders == []


async def test_nothing_is_acknowledged_after_failed_write(single_node: SingleNode) -> None:
    single_node.start()
    await single_node.wait_until_ready()
    task = asyncio.create_task(execute(single_node.node, acquire("ann")))
    await asyncio.sleep(0)
    single_node.node._on_store_failed(StoreFailedError("disk on fire"))
    with pytest.raises((NotLeaderError, ApiError)) as raised:
        await task
    assert getattr(raised.value, "status", 503) == 503
    exit_code, reason = await single_node.node.halted
    assert exit_code == 1
    assert "disk on fire" in reason
    with pytest.raises(NotLeaderError):
        await execute(single_node.node, acquire("bob"))


async def test_unreadable_entry_halts_node(single_node: SingleNode) -> None:
    single_node.start()
    await single_node.wait_until_ready()
    single_node.node._core.propose([b"\xc1 not a batch"])
    single_node.node._flushes.wake()
    exit_code, reason = await asyncio.wait_for(single_node.node.halted, 20)
    assert exit_code == 1
    assert "cannot continue" in reason


async def create_store_with_snapshot(path: Path, machine: LockMachine) -> None:
    """Create a store that contains only a snapshot of `machine`."""
    configuration = Configuration((Member(node_id=1),))
    stored_snapshot = Snapshot(
        machine.applied_index, 1, configuration, snapshot_codec.encode(machine)
    )
    durable = asyncio.Event()
    store = Store.open(path, OWNER)
    store.start(lambda seq: durable.set(), lambda error: None)
    next_index = stored_snapshot.index + 1
    store.submit(
        Persist(
            seq=1,
            hard_state=HardState(1, 1),
            snapshot=stored_snapshot,
            truncate_from=next_index,
            compact_to=stored_snapshot.index,
        )
    )
    await asyncio.wait_for(durable.wait(), 20)
    await store.close()


async def test_large_snapshot_is_restored_incrementally_and_atomically(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = LockMachine()
    names = [f"lock-{i}" for i in range(5_000)]
    machine.apply(1, Batch(1, [Acquire("ann", (LockRequest(name),)) for name in names]))
    await create_store_with_snapshot(tmp_path / "data", machine)
    single_node = SingleNode(tmp_path / "data")
    monkeypatch.setattr("lock_manager.node.node.CATCH_UP_BUDGET_S", 0.0)  # One step per iteration.
    single_node.start()
    iterations = 0
    while single_node.node.monitor.status().applied_index == 0:
        assert single_node.node.monitor.not_ready_reason() is not None
        assert not single_node.node.service.state_and_time()[0].table.locks
        iterations += 1
        await asyncio.sleep(0)
    assert iterations >= 5
    assert len(single_node.node.service.state_and_time()[0].table.locks) == len(names)
    await single_node.wait_until_ready()
    granted = await execute(single_node.node, Acquire("bob", (LockRequest("new"),)))
    assert isinstance(granted, Acquired)
    assert granted.fencing_token == len(names) + 1
    await single_node.node.stop()
    await single_node.store.close()


async def test_reply_waits_for_backlog_to_be_applied(
    single_node: SingleNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lock_manager.node.node.CATCH_UP_BUDGET_S", 0.0)  # One entry per iteration.
    single_node.start()
    await single_node.wait_until_ready()
    node = single_node.node
    empty_batches = [encode_batch(Batch(0)) for _ in range(50)]
    node._core.propose(empty_batches)
    initial_applied_index = node.monitor.status().applied_index
    reply = await execute(node, acquire("ann"))
    assert isinstance(reply, Acquired)
    await node.service.confirm_read()
    assert node.monitor.status().applied_index >= initial_applied_index + 51
