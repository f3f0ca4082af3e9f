"""The readiness of a replica that rejoins its primary, with real nodes in virtual time."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from unittest import mock

import pytest

from secure_store.config import Address
from secure_store.core.replication import handshake, log_shipping
from secure_store.core.replication.messages import Role
from secure_store.node import status
from secure_store.node.results import Availability
from store_support.simulated_host import Host
from store_support.simulated_pair import PORT, SimulatedPair, simulated

pytestmark = [pytest.mark.sim, pytest.mark.full]


async def find_reason(pair: SimulatedPair, node: Host) -> str | None:
    reply = await pair.get(node, "/readyz")
    return None if reply.status == 200 else reply.json.get("reason", "no response")


async def until_node_ready(pair: SimulatedPair, node: Host) -> None:
    async def is_ready() -> bool:
        return await find_reason(pair, node) is None

    await pair.until(is_ready)


async def stop_and_overwrite(pair: SimulatedPair, node: Host) -> None:
    """Stop a node that has the value "old", and let the other one acknowledge "new" alone."""
    await pair.set(pair.a, "k", "old")
    await pair.stop(node)
    await pair.until_written(pair.other(node), "k", "new")


async def start_unreachable(pair: SimulatedPair, node: Host) -> None:
    """Start a node that its peer cannot reach, as with an outdated DNS record."""
    pair.partition(node, pair.other(node))
    node.start()
    await pair.until_listening(node)


@contextmanager
def never_in_step() -> Iterator[None]:
    """Let the primary send its records, but keep it from counting the replica as in step."""
    with mock.patch.object(log_shipping, "MAX_IN_STEP_LAG", -1):
        yield


@pytest.mark.parametrize("name", ["a", "b"], ids=["former_primary", "replica"])
@simulated(has_witness=True)
async def test_restarted_node_is_ready_once_it_has_caught_up(
    pair: SimulatedPair, name: str
) -> None:
    node = getattr(pair, name)
    await stop_and_overwrite(pair, node)
    await start_unreachable(pair, node)
    for _ in range(60):
        assert await find_reason(pair, node)
        await asyncio.sleep(0.5)
    assert (await pair.get(node, "/get?key=k")).status == 503
    pair.loop.net.heal()
    await until_node_ready(pair, node)
    assert await pair.read(node, "k") == "new"
    assert (await pair.status(pair.other(node)))["link"] == "live"


@simulated()
async def test_wait_of_strict_replica_is_limited_and_affects_only_readiness(
    pair: SimulatedPair,
) -> None:
    await pair.set(pair.a, "k", "old")
    await pair.stop(pair.b)
    pair.a.kill()
    pair.b.start()
    await pair.until_listening(pair.b)
    assert await find_reason(pair, pair.b) == f"{status.AWAITING_PRIMARY}, for at most 60 s more"
    assert await pair.read(pair.b, "k") == "old"
    assert (await pair.get(pair.b, "/v1/sys/health")).status == 429
    assert not (await pair.get(pair.b, "/v1/sys/seal-status")).json["sealed"]
    await asyncio.sleep(59)
    assert await find_reason(pair, pair.b)
    assert not pair.b.has_logged("not ready for"), "a rollout with outdated DNS records is routine"
    await asyncio.sleep(3)
    assert await find_reason(pair, pair.b) is None
    assert pair.b.has_logged("WARNING This replica cannot reach the primary")


@simulated(replication="available")
async def test_replica_that_has_missed_writes_waits_without_limit(pair: SimulatedPair) -> None:
    await stop_and_overwrite(pair, pair.b)
    with never_in_step():
        pair.b.start()
        await asyncio.sleep(70)
        assert await find_reason(pair, pair.b) == Availability.CATCHING_UP.value
        assert (await pair.get(pair.b, "/get?key=k")).status == 503
        pair.a.kill()
        await asyncio.sleep(70)
        assert await find_reason(pair, pair.b) == Availability.WAITING.value


@simulated()
async def test_stored_in_step_flag_does_not_end_the_wait(pair: SimulatedPair) -> None:
    await pair.stop(pair.b)
    with never_in_step():
        pair.b.start()
        await asyncio.sleep(1)
        assert (await pair.status(pair.b))["in_step"]
        assert await find_reason(pair, pair.b) == status.AWAITING_IN_STEP


@simulated()
async def test_running_strict_replica_stays_ready(pair: SimulatedPair) -> None:
    with never_in_step():
        pair.loop.net.reset()
        await asyncio.sleep(1)
        assert await find_reason(pair, pair.b) is None
        pair.partition(pair.b, pair.a)
        await asyncio.sleep(3)
        assert await find_reason(pair, pair.b) is None, "the primary may be lost"


@simulated(has_witness=True)
async def test_replaced_primary_waits_without_a_restart(pair: SimulatedPair) -> None:
    await pair.promote(pair.b)
    await pair.until_ready()  # `b` has now been an in-step replica earlier in its run.
    await asyncio.sleep(70)
    pair.partition(pair.b)
    await pair.until_written(pair.a, "k", "new")
    pair.loop.net.heal()
    pair.partition(pair.b, pair.a)
    await pair.until(lambda: pair.b.node.engine.state.desired.role is Role.REPLICA)
    assert await find_reason(pair, pair.b) == Availability.WAITING.value


@simulated()
async def test_conflicting_primary_does_not_extend_the_wait(pair: SimulatedPair) -> None:
    def reject(state, effects, *_):
        handshake.mark_incompatible(state, effects, "Histories of primary and replica differ")

    await pair.stop(pair.b)
    with mock.patch.object(handshake, "compare_logs", reject):
        pair.b.start()
        await asyncio.sleep(60)
        await until_node_ready(pair, pair.b)


@simulated()
async def test_replica_on_loopback_does_not_wait_for_a_connection(pair: SimulatedPair) -> None:
    await pair.stop(pair.b)
    await start_unreachable(pair, pair.b)
    state, config = pair.b.node.engine.state, pair.b.node.config
    for host, is_ready in (("127.0.0.1", True), ("localhost", True), ("0.0.0.0", False)):
        reason = status.rejoin_reason(state, replace(config, addr=Address(host, PORT)), 0)
        assert (reason is None) == is_ready
