"""Scenarios of automatic failover, with real nodes and a real witness in virtual time."""

import asyncio
import json
from contextlib import aclosing
from unittest import mock

import pytest

from secure_store import Entry, WrongService
from secure_store.core.replication import lease
from secure_store.core.replication.effects import Effects
from secure_store.core.replication.pair import PairState
from secure_store.core.replication.witness import WitnessRecord
from secure_store.witness import server as witness_server
from secure_store.witness.record_file import COPY_NAME, save_record
from store_support.simulated_pair import FROM_PRIMARY, PORT, SimulatedPair, simulated

pytestmark = [pytest.mark.sim, pytest.mark.full]

FAILOVER_S = 1.7  # The lease of 1.5 s, and the interval between two claims.
GUARANTEED_FAILOVER_S = 3.0


async def until_warning(pair: SimulatedPair, text: str, limit_s: float) -> None:
    """Wait until node `a` is ready and its warnings contain `text`."""

    async def has_warning() -> bool:
        reply = await pair.get(pair.a, "/readyz")
        return reply.status == 200 and text in str(reply.json.get("warnings"))

    await pair.until(has_warning, limit_s)


@simulated(has_witness=True)
async def test_replica_takes_over_and_old_primary_rejoins(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    await pair.set(a, "before", 1)
    a.pause()
    await pair.until_written(b, "during", 2, FAILOVER_S)
    assert await pair.read(b, "before") == 1

    a.resume()
    assert (await pair.get(a, "/get?key=during", FROM_PRIMARY)).status in (421, 503)
    assert await pair.until_ready(1) is b
    assert await pair.read(a, "during") == 2

    b.erase()
    await pair.until_written(a, "after", 3, FAILOVER_S)
    pair.remove_anchors(a)
    assert await pair.start() is a
    assert [await pair.read(b, key) for key in ("before", "during", "after")] == [1, 2, 3]


@simulated(has_witness=True)
async def test_wiped_first_node_joins_instead_of_starting_cluster(pair: SimulatedPair) -> None:
    await pair.set(pair.a, "k", 1)
    pair.a.erase()
    pair.remove_anchors(pair.b)
    assert await pair.start() is pair.b  # Node `a` still has --replica.
    assert await pair.read(pair.a, "k") == 1


@simulated(has_witness=True)
async def test_replica_that_missed_writes_never_takes_over(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    b.kill()
    await pair.until_written(a, "k", "only on the primary", FAILOVER_S)
    a.kill()
    b.start()
    await asyncio.sleep(10)
    assert (await pair.promote(b)).status == 409
    assert (await pair.status(b))["role"] == "replica"
    assert await pair.start() is a
    assert await pair.read(b, "k") == "only on the primary"


@simulated(has_witness=True)
async def test_planned_switches_and_lost_witness(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    assert (await pair.promote(b)).status == 200
    assert await pair.until_ready(1) is b

    pair.witness.erase()
    await pair.until(lambda: b.has_logged("failover_unready: cannot reach the witness"))
    reply = await pair.set(b, "k", 1)
    assert (reply.status, reply.is_degraded) == (200, False)

    await pair.start()
    b.terminate()
    await pair.until_written(a, "other", 2, 0.1)
    assert await pair.read(a, "k") == 1
    record = json.loads((pair.witness.directory / "witness.json").read_text())
    assert (record["epoch"], record["primary_id"]) == (3, "a")


@simulated(has_witness=True)
async def test_rejection_of_a_restarted_primary_is_no_warning(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    a.terminate()
    await pair.until_written(b, "k", 1)
    await pair.until(lambda: b.has_logged("apart: cannot reach"))
    # The old primary's connection must be rejected and closed before the new primary connects.
    pair.loop.net.blackholed.add((a.address, PORT))
    a.start()
    await pair.until(lambda: b.has_logged("apart: Another primary has taken over"))
    assert not b.has_logged("WARNING apart")
    pair.loop.net.heal()
    assert await pair.until_ready() is b


@simulated(has_witness=True)
async def test_primary_without_replica_and_witness_stops_until_forced(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    await pair.set(a, "k", 1)
    pair.witness.kill()
    b.kill()
    await asyncio.sleep(1.5)  # The lease has expired by now.
    assert (await pair.get(a, "/get?key=k")).status == 503
    write = await pair.set(a, "k", 2)
    assert (write.status, write.json["definite"]) == (503, True)
    readiness = await pair.get(a, "/readyz")
    assert readiness.status == 503
    assert "one disk" not in str(readiness.json)
    assert (await pair.get(a, "/metrics")).json["is_primary"] == 0
    assert (await pair.get(a, "/get?key=k", {"X-Read-From": "any"})).status == 503

    assert (await pair.promote(a, force=True)).status == 200
    await pair.until_written(a, "k", 3, 1.1)
    assert "one disk" in str((await pair.get(a, "/readyz")).json)
    assert (await pair.get(a, "/metrics")).json["is_primary"] == 1


@simulated(has_witness=True)
async def test_witness_can_be_removed(pair: SimulatedPair) -> None:
    for host in pair.hosts:
        host.kill(loses_power=True)
    for node in pair.nodes:
        del node.flags["witness"], node.flags["witness_cert"]
        node.start()
    await pair.until(lambda: pair.a.has_logged("the pair's witness is now none"), 1)
    await pair.until_written(pair.a, "k", 1, 0.1)
    assert [(await pair.status(node))["mode"] for node in pair.nodes] == ["strict", "strict"]


@simulated(has_witness=True)
async def test_ready_node_warns_that_it_cannot_fail_over(pair: SimulatedPair) -> None:
    pair.witness.kill()
    await asyncio.sleep(1.5)  # The witness's last verdict is too old by now.
    for node in pair.nodes:
        assert "cannot fail over" in str((await pair.get(node, "/readyz")).json["warnings"])
    await pair.start()
    await until_warning(pair, "None", 0.1)

    # A certificate that the witness does not pin is reported without a restart.
    pair.install_certificate(pair.a, pair.create_certificate(pair.a, is_pinned=False))
    await until_warning(pair, "cannot reach the witness", 2.6)


@simulated(has_witness=True)
async def test_restored_node_with_a_replicas_flags_names_the_remedy(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    await pair.set(a, "k", 1)
    assert pair.run_command(b, "backup", "--out=backup", "--allow_stale").returncode == 0
    for host in pair.hosts:
        host.erase()
    assert "secret IDs" in pair.run_command(b, "restore", "--from=backup").stdout
    pair.witness.start()
    b.start()
    await asyncio.sleep(1)
    reply = await pair.get(b, "/readyz")
    assert (reply.status, "--replica" in str(reply.json["warnings"])) == (200, True)
    await pair.stop(b)
    pair.assign_flags(primary=b)
    assert await pair.start() is b
    assert await pair.read(a, "k") == 1


@simulated(has_witness=True)
async def test_witness_among_urls_is_skipped_or_reported(pair: SimulatedPair) -> None:
    witness_url = pair.url(pair.witness)
    async with pair.client([witness_url, *pair.urls]) as store:
        assert (await store.set("k", 1)).version == 1
    async with pair.client([witness_url]) as store:
        with pytest.raises(WrongService, match="witness"):
            await store.get("k")


@pytest.mark.parametrize("lost", [("b", "witness", "client"), ("b", "witness"), ("client",)])
@simulated(has_witness=True)
async def test_writes_and_watches_continue_when_primary_is_cut_off(
    pair: SimulatedPair, lost: tuple[str, ...]
) -> None:
    async def use_store() -> None:
        async with pair.client() as store, aclosing(store.watch(last_id="unknown")) as changes:
            assert (await anext(changes)).kind == "lost"  # The stream is now open.
            await store.set("k", 0)
            assert (await anext(changes)).value == 0  # The client now has a position to resume at.
            for name in lost:
                pair.loop.net.blackhole_between("a", name)
            async with asyncio.timeout(GUARANTEED_FAILOVER_S):
                assert [(await store.set("k", n)).version for n in (1, 2)] == [2, 3]
            assert await store.get("k") == Entry(2, 3, stale=False)
            async with asyncio.timeout(10):
                assert [(await anext(changes)).value for _ in range(2)] == [1, 2]

    await pair.loop.process("client").spawn(use_store())


@simulated(has_witness=True)
async def test_write_is_audited_if_a_snapshot_replaces_its_record(
    pair: SimulatedPair,
) -> None:
    """A power failure loses the write's entry, and the old primary never decides it again."""
    a, b = pair.nodes
    await asyncio.sleep(0.5)  # All earlier entries are durable by now.
    assert (await pair.set(a, "acknowledged", 1)).status == 200
    pair.partition(a)
    diverging_write = asyncio.create_task(pair.set(a, "diverged", 1))
    await asyncio.sleep(0.01)
    a.kill(loses_power=True)
    await diverging_write
    assert "acknowledged" not in [entry.get("key") for entry in pair.audit_entries(a)]
    await pair.until_written(b, "later", 1)
    pair.loop.net.heal()
    await pair.start()
    await pair.stop(a)
    entries = [entry for entry in pair.audit_entries(a) if entry["action"] == "set_value"]
    assert [(entry["key"], entry["outcome"]) for entry in entries] == [
        ("acknowledged", "unknown"),
        ("diverged", "unknown"),
    ]


@simulated(has_witness=True)
async def test_replica_reports_an_outage_without_failover(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    assert (await pair.get(b, "/metrics")).json["failover_ready"] == 1
    assert "detail" not in (await pair.set(b, "key", 1)).json
    pair.partition(b, a, pair.witness)
    await asyncio.sleep(5)
    reply = await pair.set(b, "key", 1)
    assert reply.status == 421
    assert "cannot reach" in reply.json["detail"]
    async with await pair.open(b, "GET", "/metrics?format=prometheus") as response:
        metrics = await response.text()
    assert "secure_store_failover_ready 0.0" in metrics
    for kind in ("own", "trusted", "witness"):
        assert f'expiry_timestamp_seconds{{certificate="{kind}"}}' in metrics
    streams = [entry for entry in pair.audit_entries(b) if entry["action"] == "peer/stream"]
    assert streams[-1]["who"] == f"node:{(await pair.status(a))['id']}"


@pytest.mark.parametrize("fault", ["fill_disk", "hang_disk"])
@simulated(has_witness=True)
async def test_unwritable_witness_is_reported_in_advance(pair: SimulatedPair, fault: str) -> None:
    async def check_reports(*, is_healthy: bool) -> None:
        await asyncio.sleep(witness_server.PROBE_INTERVAL_S + 1)
        assert ("warnings" not in (await pair.get(pair.witness, "/readyz")).json) == is_healthy
        for node in pair.nodes:
            assert (await pair.get(node, "/metrics")).json["failover_ready"] == is_healthy
        assert (await pair.set(pair.a, "k", 1)).status == 200

    with mock.patch.object(witness_server, "PROBE_TIMEOUT_S", 0.5):
        getattr(pair.witness, fault)()
        await check_reports(is_healthy=False)
    pair.witness.free_disk()
    pair.witness.resume_disk()
    await check_reports(is_healthy=True)


@pytest.mark.parametrize("fault", ["full disk", "second file"])
@pytest.mark.parametrize("lost_index", [0, 1])
@simulated(has_witness=True)
async def test_witness_decides_only_when_it_can_write_again(
    pair: SimulatedPair, lost_index: int, fault: str
) -> None:
    survivor = pair.nodes[1 - lost_index]
    await pair.set(pair.a, "before", 1)
    obstacle = pair.witness.directory / COPY_NAME
    obstacle.unlink()
    obstacle.mkdir()
    if fault == "full disk":
        pair.witness.fill_disk()
    pair.nodes[lost_index].kill()
    await asyncio.sleep(GUARANTEED_FAILOVER_S)
    assert (await pair.set(survivor, "k", 1)).status in (421, 503)
    assert (await pair.status(survivor))["epoch"] == 1

    obstacle.rmdir()
    pair.witness.free_disk()
    await pair.until_written(survivor, "k", 2, FAILOVER_S)
    assert await pair.read(survivor, "before") == 1


@simulated(has_witness=True)
async def test_node_with_a_full_disk_does_not_advise_its_promotion(pair: SimulatedPair) -> None:
    pair.expected_errors += ["cannot write the audit log", "the disk is full", "the peer's audit"]
    pair.a.fill_disk()
    await pair.set(pair.a, "k", 1)
    await pair.until_written(pair.b, "k", 2)
    await pair.until(lambda: pair.a.has_logged("its own disk"), 15)
    assert not pair.a.has_logged("promote this node")


@simulated(has_witness=True)
async def test_redirect_names_the_replicas_full_disk(pair: SimulatedPair) -> None:
    pair.expected_errors += ["the disk is full"]
    pair.b.fill_disk()
    pair.b.capacity_bytes += 256 << 10  # Without space for the audit log, the response is a 503.
    await pair.until_written(pair.a, "k", 1)
    await pair.until(lambda: pair.b.has_logged("its own disk"), 15)
    response = await pair.set(pair.b, "k", 2)
    assert response.status == 421
    assert "its own disk" in response.json["detail"]


async def kill_replica_at_proposal(pair: SimulatedPair) -> None:
    """Kill the replica when the primary proposes a witness, before the replica can store it."""
    proposals = []

    def report_replica(state: PairState, effects: Effects, replica_id: str, **changes: object):
        real_report_replica(state, effects, replica_id, **changes)
        if changes.get("witness_pending"):
            proposals.append(changes)
            pair.loop.call_soon(pair.b.kill)

    real_report_replica = lease.report_replica
    with mock.patch.object(lease, "report_replica", report_replica):
        await pair.until(lambda: proposals)


@pytest.mark.parametrize("is_new_pair", [True, False])
@simulated(has_witness=True, is_started=False)
async def test_primary_continues_if_replica_fails_during_first_enrollment(
    pair: SimulatedPair, is_new_pair: bool
) -> None:
    a, b = pair.nodes
    if not is_new_pair:
        flags = {node: dict(node.flags) for node in pair.nodes}
        for node in pair.nodes:
            del node.flags["witness"], node.flags["witness_cert"]
        await pair.start()
        await pair.stop(a, b)
        a.flags, b.flags = flags[a], flags[b]
    for host in pair.hosts:
        host.start()
    await kill_replica_at_proposal(pair)
    await pair.until_written(a, "k", 1, FAILOVER_S)
    await pair.stop(a)
    a.start()
    await pair.until_written(a, "k", 2, FAILOVER_S)

    assert await pair.start() is a
    a.kill()
    await pair.until_written(b, "other", 1, GUARANTEED_FAILOVER_S)
    assert await pair.read(b, "k") == 2


@pytest.mark.parametrize("remedy", ["start the replica", "force"])
@simulated(has_witness=True)
async def test_interrupted_replacement_of_witness_names_its_remedies(
    pair: SimulatedPair, remedy: str
) -> None:
    a = pair.a
    pair.witness.erase()
    pair.witness.start()
    await kill_replica_at_proposal(pair)
    held_write = await pair.set(a, "k", 1)
    await asyncio.sleep(10)
    for reply in (held_write, await pair.set(a, "k", 1), await pair.get(a, "/get?key=k")):
        assert reply.status == 503
        for text in ("changing its witness", pair.url(pair.b), "promote --force"):
            assert text in reply.json["reason"]
    assert a.has_logged("changing its witness")
    assert a.has_logged("promote --force")

    if remedy == "force":
        assert (await pair.promote(a, force=True)).status == 200
    else:
        pair.b.start()
    await pair.until_written(a, "k", 2, GUARANTEED_FAILOVER_S)
    assert await pair.start() is a


@simulated(has_witness=True)
async def test_witness_with_a_later_epoch_is_not_enrolled(pair: SimulatedPair) -> None:
    """The witness has elected the replica, which did not take over. The pair then adds it again."""
    a = pair.a
    record = json.loads((pair.witness.directory / "witness.json").read_text())
    pair.witness.erase()
    pair.witness.directory.mkdir(exist_ok=True)
    save_record(pair.witness.directory, WitnessRecord("used", record["cluster_id"], 2, "b"))
    pair.witness.start()
    await pair.until(lambda: a.has_logged("start it with an empty directory"))
    assert (await pair.set(a, "k", 1)).status == 200
    pair.witness.erase()
    assert await pair.start() is a
