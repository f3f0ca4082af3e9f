"""Specific races of backups and failover, on the virtual clock (guarantees 3, 4 and 8)."""

import msgspec
import pytest

from cache_support.replicated_cluster import LEASE_MS, ReplicatedCluster
from mesi_cache.core.messages import FetchAck, Replicate
from mesi_cache.core.records import Incr, Outcome, Write
from mesi_cache.core.replication.controller import NO_HOLDER, NO_MAJORITY
from mesi_cache.core.replication_messages import CopyStage, Heartbeat
from mesi_cache.core.step import Found, Response, Step, Unavailable, WriteResult


@pytest.fixture
def cluster() -> ReplicatedCluster:
    return ReplicatedCluster("a", "b", "c")


def value_of(response: Response) -> bytes:
    assert isinstance(response, Found), response
    return response.value


def run_until_replicate_is_next(cluster: ReplicatedCluster) -> None:
    """Stop when a home has logged a write that its backup has not received yet."""
    cluster.run_until(lambda: any(isinstance(e.message, Replicate) for e in cluster.events))


def test_write_waits_for_the_backup(cluster: ReplicatedCluster) -> None:
    key = cluster.key_stored_by("a", "b")
    cluster.pause("b")
    write, read = cluster.submit("c", key, Write(b"1")), cluster.submit("a", key)
    cluster.run_for(LEASE_MS / 2)
    assert key in cluster.disks["a"].records
    assert (write.response, read.response) == (None, None)
    cluster.resume("b")
    cluster.run_until(lambda: write.response)
    assert cluster.disks["b"].records[key].value == b"1"


def test_cut_off_home_stops_serving_before_its_backup_takes_over(
    cluster: ReplicatedCluster,
) -> None:
    key = cluster.key_stored_by("a", "b")
    cluster.call("a", key, Write(b"1"))
    cluster.isolate("a")
    cluster.run_for(LEASE_MS / 2)
    assert value_of(cluster.call("a", key)) == b"1"  # Its lease is still valid.
    assert cluster.call("c", key, Write(b"2")) == WriteResult(Outcome("done", 2))
    assert cluster.call("a", key) == Unavailable(True, NO_MAJORITY)


def test_handover_waits_for_the_lease_of_a_cut_off_sharer(cluster: ReplicatedCluster) -> None:
    key = cluster.key_stored_by("b", "a")
    cluster.call("c", key, Write(b"1"))
    cluster.isolate("c")
    cluster.leave("b")
    cluster.run_until(lambda: cluster.view("a").failed)
    assert value_of(cluster.call("c", key)) == b"1"
    assert cluster.call("a", key, Write(b"2")) == WriteResult(Outcome("done", 2))
    assert isinstance(cluster.call("c", key), Unavailable)


def test_restarted_voter_still_honors_the_leases_that_it_granted(
    cluster: ReplicatedCluster,
) -> None:
    key = cluster.key_stored_by("b", "a")
    cluster.call("c", key, Write(b"1"))
    cluster.isolate("c")
    cluster.run_for(LEASE_MS / 4)
    cluster.crash("a")
    cluster.crash("b")
    cluster.start("a")
    cluster.start("b")
    assert cluster.call("a", key, Write(b"2")) == WriteResult(Outcome("done", 2))
    assert isinstance(cluster.call("c", key), Unavailable)


def test_write_that_only_the_failed_home_logged_leaves_no_trace(cluster: ReplicatedCluster) -> None:
    key = cluster.key_stored_by("a", "b")
    cluster.submit("a", key, Incr(1), once="lost")
    run_until_replicate_is_next(cluster)
    cluster.isolate("a")
    cluster.crash("a")
    cluster.call("c", key, Incr(10))
    cluster.reconnect("a")
    cluster.start("a")
    cluster.run_until(cluster.is_in_sync)
    assert cluster.call("c", key, Incr(1), once="lost") == WriteResult(Outcome("done", 2, b"11"))


def test_write_that_reached_the_backup_is_not_applied_again(cluster: ReplicatedCluster) -> None:
    key = cluster.key_stored_by("a", "b")
    increment = cluster.submit("c", key, Incr(1))
    run_until_replicate_is_next(cluster)
    cluster.crash("a")
    cluster.run_until(lambda: increment.response)
    assert increment.response == WriteResult(Outcome("done", 1, b"1"))
    assert value_of(cluster.call("b", key)) == b"1"


def test_key_stays_unavailable_while_its_only_holder_is_down(cluster: ReplicatedCluster) -> None:
    key, other_key = cluster.key_stored_by("a", "b"), cluster.key_stored_by("b", "c")
    cluster.call("c", key, Write(b"1"))
    cluster.crash("a")
    cluster.run_until(lambda: cluster.view("b").failed)
    cluster.crash("b")  # Node c has not copied the key yet.
    cluster.start("a")
    cluster.run_until(lambda: len(cluster.view("c").failed) == 2)
    assert isinstance(cluster.call("a", other_key, Write(b"1")), WriteResult)
    assert cluster.call("a", key) == Unavailable(True, NO_HOLDER)
    cluster.start("b")
    cluster.run_until(cluster.is_in_sync)
    assert value_of(cluster.call("a", key)) == b"1"


@pytest.mark.parametrize("blank", ["a", "b"])
def test_intact_disk_wins_when_both_holders_restart(cluster: ReplicatedCluster, blank: str) -> None:
    key = cluster.key_stored_by("a", "b")
    cluster.call("c", key, Write(b"1"))
    for name in cluster.names:
        cluster.crash(name)
    cluster.lose_disk(blank)
    for name in cluster.names:
        cluster.start(name)
    assert value_of(cluster.call(blank, key)) == b"1"


def test_node_with_a_lost_disk_cannot_outvote_the_node_with_the_latest_writes(
    cluster: ReplicatedCluster,
) -> None:
    key = cluster.key_stored_by("c", "a")
    cluster.call("c", key, Write(b"1"))
    cluster.isolate("c")
    cluster.call("a", key, Write(b"2"))
    cluster.lose_disk("a")
    cluster.reconnect("c")
    cluster.isolate("b")
    cluster.start("a")
    cluster.run_for(3 * LEASE_MS)
    assert isinstance(cluster.call("c", key), Unavailable)


def test_five_members_survive_a_second_failure_after_the_copy() -> None:
    cluster = ReplicatedCluster("a", "b", "c", "d", "e")
    key = cluster.key_stored_by("a", "b")
    cluster.call("c", key, Write(b"1"))
    for name in ("a", "b"):
        cluster.crash(name)
        cluster.run_until(cluster.is_in_sync)
    assert value_of(cluster.call("d", key)) == b"1"


def test_full_disk_at_the_backup_rejects_only_its_keys(cluster: ReplicatedCluster) -> None:
    cluster.nodes["b"].machine.directory.write_block_reason = "the disk is full at the key's home"
    cluster.run_for(LEASE_MS / 4)
    response = cluster.call("a", cluster.key_stored_by("a", "b"), Write(b"1"))
    assert isinstance(response, Unavailable)
    assert response.definite
    assert response.reason == "The key's backup is rejecting writes: the disk is full"
    assert isinstance(cluster.call("a", cluster.key_stored_by("a", "c"), Write(b"1")), WriteResult)


def test_writes_of_one_step_are_shipped_in_messages_of_bounded_size(
    cluster: ReplicatedCluster,
) -> None:
    """A link drops an oversized message, which would block all later writes to that backup."""
    node, key, value = cluster.nodes["a"], cluster.key_stored_by("a", "b"), b"1" * (1 << 20)
    cluster.call("a", key, Write(b"1"))
    step = Step(cluster.now_ms, cluster.now_ms)
    for _ in range(4):
        node.machine.cache.submit(step, key, Write(value))
    node.receive_frame("a", [(node.machine.epoch, message) for _, message in step.send])
    batches = [message for *_, message in node.outbox if isinstance(message, Replicate)]
    assert sum(len(batch.entries) for batch in batches) == 4
    assert max(len(msgspec.msgpack.encode(batch)) for batch in batches) < 3 * len(value)


def test_home_does_not_report_drained_in_the_step_that_logs_a_write(
    cluster: ReplicatedCluster,
) -> None:
    key = cluster.key_stored_by("a", "b")
    cluster.crash("a")
    cluster.run_until(cluster.is_in_sync)
    cluster.call("c", key, Write(b"1"))
    cluster.submit("b", key, Write(b"2"))
    cluster.start("a")
    home, delayed = cluster.nodes["b"], {}
    while home.machine.can_serve_as_home(cluster.now_ms):  # Until the home starts to drain.
        if (event := cluster.next_event()) is None:
            continue
        if (event.source, event.target) == ("c", "b"):
            delayed[type(event.message)] = (event.epoch, event.message)
        if not isinstance(event.message, FetchAck):
            cluster.handle(event)
    home.receive_frame("c", [delayed[FetchAck], delayed[Heartbeat]])
    sent = [message for *_, message in home.outbox]
    assert any(isinstance(message, Replicate) for message in sent)
    assert CopyStage.DRAINED not in [item.stage for item in sent if isinstance(item, Heartbeat)]
