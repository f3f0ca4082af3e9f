"""Tests of retries whose first attempt has reached release 0.5.0, in virtual time.

A node looks for such responses only while it may have one. Each test therefore brings them to a
primary in another way.
"""

import asyncio
from collections.abc import Iterator
from unittest import mock

import pytest

from secure_store.api.keys import operations
from secure_store.core.keyspace.idempotency import ScopeHasher
from secure_store.node import engine
from secure_store.storage.database.database import Database
from secure_store.storage.legacy import response_expiry
from secure_store.storage.writer.backlog import MAX_DELAY_S
from store_support.legacy_responses import store_legacy_responses
from store_support.simulated_host import Host
from store_support.simulated_pair import SimulatedPair, simulated

pytestmark = [pytest.mark.sim, pytest.mark.full]


def numbered(session: str, number: int) -> dict[str, str]:
    return {"Idempotency-Key": f"session:{session * 24}:{number}"}


# The key, the headers and the form of the scope hash of each legacy write.
LEGACY_WRITES = (
    ("k1", {"Idempotency-Key": "order-1"}, "plain"),
    ("k2", numbered("a", 2), "plain"),
    ("k3", numbered("b", 1), "grouped"),
)


@pytest.fixture
def scope_hash() -> Iterator[mock.Mock]:
    with mock.patch.object(ScopeHasher, "hash", autospec=True, side_effect=ScopeHasher.hash) as spy:
        yield spy


async def write_legacy_responses(pair: SimulatedPair, node: Host) -> None:
    assert (await pair.set(node, "earlier", 1, numbered("a", 1))).status == 200
    for key, headers, form in LEGACY_WRITES:
        with pytest.MonkeyPatch.context() as patch:
            store_legacy_responses(patch, form)
            assert (await pair.set(node, key, 1, headers)).status == 200


async def check_retries(pair: SimulatedPair, node: Host) -> None:
    retries = (pair.set(node, key, 1, headers) for key, headers, _ in LEGACY_WRITES)
    for retry in await asyncio.gather(*retries):
        assert (retry.headers.get("Idempotent-Replay"), retry.headers["ETag"]) == ("true", '"1"')


@simulated()
async def test_numbered_write_needs_no_scope_hash(
    pair: SimulatedPair, scope_hash: mock.Mock
) -> None:
    await pair.set(pair.a, "k", 1, {"Idempotency-Key": "order-1"})
    scope_hash.reset_mock()
    for number in (1, 2):
        primary = await pair.start()
        for _ in range(2):
            reply = await pair.set(primary, "n", 1, numbered("a", number))
            assert reply.headers["ETag"] == f'"{number}"'
        await pair.stop(*pair.nodes)
    scope_hash.assert_not_called()


@pytest.mark.parametrize("delay_s", [0, 2 * MAX_DELAY_S], ids=["in_memory", "in_table"])
@simulated()
async def test_promoted_replica_replays(pair: SimulatedPair, delay_s: float) -> None:
    await write_legacy_responses(pair, pair.a)
    await asyncio.sleep(delay_s)
    await check_retries(pair, pair.a)
    assert (await pair.promote(pair.b)).status == 200
    await check_retries(pair, await pair.until_ready())


@pytest.mark.parametrize("delay_s", [0, 2 * MAX_DELAY_S], ids=["in_log", "in_table"])
@simulated()
async def test_restarted_primary_replays(pair: SimulatedPair, delay_s: float) -> None:
    await write_legacy_responses(pair, pair.a)
    await asyncio.sleep(delay_s)
    for node in pair.nodes:
        node.kill()
    await check_retries(pair, await pair.start())


@simulated()
async def test_responses_beyond_the_checked_rows_are_replayed(
    pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(response_expiry, "MAX_CHECKED_ROWS", 2)
    await write_legacy_responses(pair, pair.a)
    for session in "cdef":
        await pair.set(pair.a, "later", 1, numbered(session, 1))
    await pair.stop(*pair.nodes)
    await check_retries(pair, await pair.start())


@simulated()
async def test_replica_replays_after_a_snapshot(
    pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = pair.nodes
    await write_legacy_responses(pair, a)
    await asyncio.sleep(2 * MAX_DELAY_S)
    monkeypatch.setattr(engine, "MAX_FIRST_COPY_LOG_BYTES", 0)
    b.erase()
    pair.remove_anchors(a)
    with mock.patch.object(Database, "install", autospec=True, side_effect=Database.install) as spy:
        await pair.start()
    spy.assert_called_once()
    assert (await pair.promote(b)).status == 200
    await check_retries(pair, await pair.until_ready())


@simulated()
async def test_restored_backup_replays(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    await write_legacy_responses(pair, a)
    await pair.stop(a, b)
    assert pair.run_command(a, "backup", "--out=backup").returncode == 0
    a.erase()
    b.erase()
    assert pair.run_command(a, "restore", "--from=backup").returncode == 0
    await check_retries(pair, await pair.start())


@simulated()
async def test_waiting_retry_finds_a_response_that_arrives_from_the_replica(
    pair: SimulatedPair,
) -> None:
    a, b = pair.nodes
    with pytest.MonkeyPatch.context() as patch:
        store_legacy_responses(patch, "grouped")
        # The primary crashes after it has sent the record, but before it has stored it.
        patch.setattr(a.node.writer, "persist", mock.Mock())
        attempt = asyncio.create_task(pair.set(a, "k", 1, numbered("a", 1)))
        await pair.until(lambda: b.node.engine.state.durable_seq > a.node.engine.state.durable_seq)
        a.kill()
        assert (await attempt).status == 0
    b.pause()
    a.start()
    await pair.until_listening(a)
    retry = asyncio.create_task(pair.set(a, "k", 1, numbered("a", 1)))
    await pair.until(lambda: a.node.engine.state.held)
    assert a.node.view.legacy_responses_until_ms == 0
    b.resume()
    assert (await retry).headers["Idempotent-Replay"] == "true"


@simulated(is_started=False)
async def test_lookups_end_when_the_last_response_expires(
    pair: SimulatedPair, scope_hash: mock.Mock
) -> None:
    clocks = pair.freeze_cluster_time()
    primary = await pair.start()
    await write_legacy_responses(pair, primary)
    clocks.elapsed_ms += operations.IDEMPOTENCY_TTL_MS - 1
    await check_retries(pair, primary)
    clocks.elapsed_ms += 1
    scope_hash.reset_mock()
    assert (await pair.set(primary, "k3", 1, numbered("b", 1))).headers["ETag"] == '"2"'
    scope_hash.assert_not_called()
