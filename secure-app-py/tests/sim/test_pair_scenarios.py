"""Scenarios of a pair without a witness, with real nodes in virtual time.

Node `a` starts as the primary. A write that the primary acknowledges alone is "degraded".
"""

import asyncio
import errno
import json
from unittest import mock

import pytest

from secure_store.storage.audit.audit_log import AuditLog, AuditUnavailableError
from store_support.simulated_pair import PORT, SimulatedPair, simulated

pytestmark = [pytest.mark.sim, pytest.mark.full]

REPLICA_WAIT_S = 1.0
TICK_S = 0.06  # The interval of a node's timers, and the time for one request.
READ_PATHS = ("/get?key=db", "/list", "/history?key=db", "/v1/secret/data/db", "/terraform/a")


# A missing replica


@pytest.mark.parametrize("fault", ["kill", "pause"])
@simulated(replication="available")
async def test_primary_continues_alone_after_one_second(pair: SimulatedPair, fault: str) -> None:
    a, b = pair.nodes
    getattr(b, fault)()
    started_s = pair.loop.time()
    reply = await pair.set(a, "k", 1)
    assert (reply.status, reply.is_degraded) == (200, True)
    assert REPLICA_WAIT_S <= pair.loop.time() - started_s < REPLICA_WAIT_S + TICK_S
    ready = await pair.get(a, "/readyz")
    assert (ready.status, ready.is_degraded) == (200, True)
    await pair.until_written(a, "k", 2, 0.01)

    b.resume()
    b.start()
    await pair.until_ready(0.5)
    assert not (await pair.set(a, "k", 3)).is_degraded
    assert await pair.read(b, "k") == 3
    assert "pair.went_alone" in [entry["action"] for entry in pair.audit_entries(a)]


@simulated(replication="available")
async def test_replica_catches_up_with_more_than_the_send_window(pair: SimulatedPair) -> None:
    pair.b.kill()
    for number in range(20):
        assert (await pair.set(pair.a, f"k{number}", "x" * 900_000)).is_degraded
    await pair.start()
    assert len(await pair.read(pair.b, "k19")) == 900_000


@simulated(is_started=False)
async def test_strict_mode_rejects_writes_without_replica(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    a.flags["replication"] = "strict"
    await pair.start()
    await pair.set(a, "k", 1)
    b.kill()
    await asyncio.sleep(TICK_S)
    async with asyncio.timeout(REPLICA_WAIT_S + TICK_S):
        reply = await pair.set(a, "k", 2)
    assert (reply.status, reply.json["definite"]) == (503, True)
    assert await pair.read(a, "k") == 1
    b.start()
    await pair.until_written(a, "k", 3, 0.5)


@simulated()
async def test_primary_restarted_in_step_waits_for_replica(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    await pair.set(a, "k", 1)
    for node in pair.nodes:
        node.kill(loses_power=True)
    a.start()
    await asyncio.sleep(5)
    ready = await pair.get(a, "/readyz")
    assert ready.status == 503, "readiness must match what a write would get"
    assert ready.json["reason"] == "Replica is not reached since this primary restarted"
    reply = await pair.set(a, "k", 2)
    assert (reply.status, reply.json["definite"]) == (503, True)
    assert (await pair.get(a, "/get?key=k")).status == 503, "the last write may be undecided"
    b.start()
    await pair.until_ready(0.5)
    assert await pair.read(a, "k") == 1
    assert (await pair.set(a, "k", 3)).status == 200


# Promotion


@simulated()
async def test_promotion_hands_over_and_old_primary_follows(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    await pair.set(a, "k", 1)
    async with asyncio.timeout(TICK_S):
        assert (await pair.promote(b)).json["forced"] is False
        reply = await pair.set(b, "k", 2)
    assert (reply.status, reply.is_degraded) == (200, False)
    assert (await pair.set(a, "k", 3)).status == 421
    assert await pair.read(a, "k") == 2

    # After the primary shuts down cleanly, its replica can be promoted without force.
    await pair.stop(b)
    promotion = await pair.promote(a)
    assert (promotion.status, promotion.json["forced"]) == (200, False)


@simulated(replication="available")
async def test_unsafe_promotion_needs_force_and_quarantines(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    await pair.set(a, "k", "both")
    b.kill()
    assert (await pair.set(a, "lone", 1)).is_degraded
    a.kill()
    b.start()
    await pair.until_listening(b)
    rejected = await pair.promote(b)
    assert rejected.status == 409
    assert {"epoch", "seq", "last_contact_ms_ago"} <= set(rejected.json)
    assert (await pair.promote(b, force=True)).json["forced"] is True
    await pair.set(b, "k", "new")

    assert await pair.start() is b
    assert await pair.read(a, "k") == "new"
    assert (await pair.get(a, "/get?key=lone")).status == 404
    assert (await pair.set(a, "k", 1)).status == 421
    assert list(a.directory.glob("quarantine-epoch1-*.db"))
    (lost_write,) = map(json.loads, pair.run_command(a, "quarantine").stdout.splitlines())
    assert (lost_write["change"], lost_write["key"], lost_write["value"]) == ("set", "lone", 1)


@simulated(replication="available")
async def test_old_primary_restarts_after_its_log_was_shortened(pair: SimulatedPair) -> None:
    """An audit entry for a quarantined record must not count as a sign of a rollback."""
    a, b = pair.nodes
    b.kill()
    assert (await pair.set(a, "lone", 1)).is_degraded
    a.kill()
    b.start()
    await pair.until_listening(b)
    await pair.promote(b, force=True)
    await pair.start()
    a.kill()
    assert await pair.start() is b


@simulated(is_started=False)
async def test_promotion_works_with_wildcard_addresses(pair: SimulatedPair) -> None:
    """A node on `0.0.0.0` does not know its own address, so its peer uses the connection's."""
    a, b = pair.nodes
    for node in pair.nodes:
        node.flags["addr"] = f"0.0.0.0:{PORT}"
    await pair.start()
    assert (await pair.promote(b)).status == 200
    assert await pair.until_ready(TICK_S) is b
    redirect = await pair.set(a, "k", 2)
    assert (redirect.status, redirect.json["primary"]) == (421, pair.url(b))


@simulated()
async def test_lasting_disconnection_is_reported_with_its_reason(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    b.kill()
    await asyncio.sleep(0.99)
    assert not a.has_logged("apart: ")
    report = f"WARNING apart: cannot reach {pair.url(b)}: Connection refused"
    await pair.until(lambda: a.has_logged(report), 0.1)
    await asyncio.sleep(0.11)  # `doctor` reads the audit log, which is written within 0.1 s.
    assert "Connection refused" in pair.run_command(a, "doctor").stdout
    b.start()
    await pair.until(lambda: a.has_logged("linked: "), 0.5)
    assert (await pair.status(a))["apart"] is None


# A node without data must not report that keys or tokens do not exist


@simulated()
async def test_replacement_node_is_unavailable_until_it_has_data(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    await pair.set(a, "db", "x")
    token = (await pair.request(a, "POST", "/tokens", {"roles": ["user"]})).json["token"]
    a.pause()
    b.erase()
    pair.remove_anchors(a)
    b.start()
    await pair.until_listening(b)
    for path in READ_PATHS:
        assert (await pair.get(b, path)).status == 503, path
        assert (await pair.request(b, "GET", path, token=token)).status == 503, path
    assert (await pair.set(b, "new", "y")).status == 421
    assert (await pair.get(b, "/status")).status == 200

    a.resume()
    async with asyncio.timeout(0.5):
        while (reply := await pair.request(b, "GET", "/get?key=db", token=token)).status != 200:
            assert reply.status == 503


async def restart_empty_without_flags(pair: SimulatedPair) -> None:
    """Cut off node `b`, and restart it with an empty disk and without `--primary`."""
    pair.partition(pair.b)
    pair.b.erase()
    del pair.b.flags["primary"]
    pair.b.start()
    await pair.until_listening(pair.b)


@simulated(replication="available")
async def test_client_skips_empty_node(pair: SimulatedPair) -> None:
    await pair.set(pair.a, "db", "x")
    await restart_empty_without_flags(pair)
    async with pair.client(pair.urls[::-1]) as store:
        assert (await store.get("db")).value == "x"
    async with pair.client(pair.urls[::-1]) as store:
        await store.set("new", "y")
    assert await pair.read(pair.a, "new") == "y"


@pytest.mark.parametrize("name", ["a", "b"])
@simulated()
async def test_emptied_node_reports_nothing_as_absent(pair: SimulatedPair, name: str) -> None:
    """The nodes have the README's flags, so `b` does not know its primary."""
    await pair.set(pair.a, "db", "x")
    await pair.stop(*pair.nodes)
    del pair.b.flags["primary"]
    node = getattr(pair, name)
    node.erase()
    node.start()
    await asyncio.sleep(70)
    for path in ("/readyz", *READ_PATHS, "/terraform/prod"):
        reply = await pair.get(node, path)
        assert reply.status == 503, path
    if node is pair.b:
        assert 2 * int(reply.headers["Retry-After"]) > 3, "two retries must outlast a failover"
    assert (await pair.request(node, "LOCK", "/terraform/prod", {"ID": "a"})).status == 503
    assert (await pair.set(node, "first", "x")).status in (421, 503)


@simulated(is_started=False)
async def test_new_single_node_lists_itself(pair: SimulatedPair) -> None:
    b = pair.b
    del b.flags["primary"]
    b.start()
    await pair.until_listening(b)
    reason = (await pair.get(b, "/get?key=k")).json["reason"]
    assert reason == (await pair.get(b, "/readyz")).json["reason"]
    assert "--peers" in (await pair.set(b, "k", 1)).json["detail"]
    await pair.stop(b)
    b.flags["peers"] = reason.partition("--peers=")[2]
    b.start()
    await pair.until_written(b, "k", 1, 1)


# The audit log


@simulated()
async def test_acknowledged_write_survives_power_loss_on_both_nodes(pair: SimulatedPair) -> None:
    for value in range(3):
        assert (await pair.set(pair.a, "k", value)).status == 200
        for node in pair.nodes:
            node.kill(loses_power=True)
        assert await pair.read(await pair.start(), "k") == value


@simulated()
async def test_entries_survive_power_loss_within_their_bounds(pair: SimulatedPair) -> None:
    """A denial is durable before its response, and reads within 0.1 s, with one fsync for all."""
    a = pair.a

    async def survivors_of_power_loss() -> list[str]:
        a.kill(loses_power=True)
        keys = [entry["key"] for entry in pair.audit_entries(a) if "key" in entry]
        await pair.start()
        return keys

    pair.write_tokens(a, {"reader": "user"})
    a.send_sighup()
    denial = await pair.request(a, "POST", "/set", {"key": "denied", "value": 1}, token="reader")
    assert denial.status == 403
    assert await survivors_of_power_loss() == ["denied"]

    await asyncio.sleep(0.5)  # All earlier entries are durable by now.
    started_s = pair.loop.time()
    fsyncs = (await pair.get(a, "/metrics")).json["audit_fsyncs"]
    for _ in range(20):
        await pair.get(a, "/get?key=read")
    await asyncio.sleep(started_s + 0.105 - pair.loop.time())
    assert (await pair.get(a, "/metrics")).json["audit_fsyncs"] == fsyncs + 1
    assert await survivors_of_power_loss() == ["denied"] + ["read"] * 20


@simulated()
async def test_replaced_peer_is_anchored_once_the_old_anchors_are_gone(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    pair.expected_errors.append("differs from the pinned key")
    await pair.until(pair.anchors_path(a).exists)
    old_anchors = pair.anchors_path(a).read_bytes()
    b.erase()
    await pair.start()
    await pair.until(lambda: a.has_logged("differs from the pinned key"), 1.1)
    assert pair.anchors_path(a).read_bytes() == old_anchors
    pair.remove_anchors(a)
    await pair.status(b)  # This adds an entry, and so causes a new checkpoint.
    await pair.until(pair.anchors_path(a).exists, 1.2)
    assert (
        pair.run_command(b, "audit", "verify", f"--anchors={pair.anchors_path(a)}").returncode == 0
    )


@pytest.mark.parametrize(("fault", "limit_s"), [("fails", 0.11), ("hangs", 1.01)])
@simulated()
async def test_requests_are_rejected_while_audit_log_is_unwritable(
    pair: SimulatedPair, fault: str, limit_s: float
) -> None:
    a, sync_s = pair.a, pair.a.sync_s
    pair.expected_errors.append("cannot write the audit log")
    await asyncio.sleep(0.5)  # All earlier entries are durable by now.
    if fault == "fails":
        a.sync_error = OSError(errno.EIO, "Input/output error")
    else:
        a.sync_s = 2
    assert (await pair.get(a, "/get?key=k")).status == 404
    await asyncio.sleep(limit_s)
    for reply in (await pair.get(a, "/get?key=k"), await pair.set(a, "k", 1)):
        assert (reply.status, reply.json["error"]) == (503, "Audit log unavailable")
    assert (await pair.get(a, "/readyz")).status == 503

    a.sync_error, a.sync_s = None, sync_s
    # The sync that hangs still takes its two seconds, during which the replica takes over.
    await pair.until_written(pair.b if fault == "hangs" else a, "k", 1, 2)
    if fault == "fails":
        assert (await pair.get(a, "/metrics")).json["audit_refusals"] >= 2
    await pair.stop(*pair.nodes)
    assert pair.run_command(a, "audit", "verify").returncode == 0


@simulated()
async def test_write_whose_audit_entry_fails_counts_as_unknown(pair: SimulatedPair) -> None:
    failure = asyncio.get_running_loop().create_future()
    failure.set_exception(AuditUnavailableError("No space left on device"))
    with mock.patch.object(AuditLog, "wait_written", return_value=failure):
        reply = await pair.set(pair.a, "k", 1)
    assert (reply.status, reply.json["definite"]) == (503, False)
    assert (await pair.get(pair.a, "/metrics")).json["writes_unknown"] == 1


async def restart_replaced_primary(pair: SimulatedPair) -> None:
    """Promote `b` while `a` is down, and start `a` with a disk that delays its change of role."""
    pair.a.kill()
    await pair.until(lambda: pair.b.has_logged("WARNING apart: "))
    assert (await pair.promote(pair.b, force=True)).status == 200
    await pair.until(lambda: pair.b.has_logged("WARNING apart: cannot reach"))
    pair.a.sync_s = 0.6
    pair.a.start()
    await pair.until(lambda: pair.a.has_logged("demoted: "))


@simulated()
async def test_replacement_by_the_peer_is_no_warning(pair: SimulatedPair) -> None:
    await restart_replaced_primary(pair)
    pair.b.pause()  # Its next connection would replace the reason.
    await pair.until(lambda: pair.a.has_logged("INFO apart: replaced"))


@simulated()
async def test_peer_that_is_changing_roles_is_no_warning(pair: SimulatedPair) -> None:
    await restart_replaced_primary(pair)
    report = "INFO apart: the other node has closed the link: busy changing roles"
    await pair.until(lambda: pair.b.has_logged(report))
