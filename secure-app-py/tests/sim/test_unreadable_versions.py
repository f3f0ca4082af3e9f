"""Values that become unreadable while they are in a log, a queue or a running request.

`test_access_model.py` compares all routes with the model while nothing is in flight.
"""

import asyncio
import json
from typing import Any
from unittest import mock

import pytest

from secure_store.api.keys import large_values, operations
from secure_store.core.replication import handshake
from secure_store.core.replication.messages import Hello
from secure_store.node.watch import Watcher
from secure_store.storage.view import StoreView
from store_support.simulated_pair import SimulatedPair, simulated
from store_support.value_comparison import FROM_START, find_markers

pytestmark = pytest.mark.sim


@simulated()
async def test_replay_replaces_unreadable_values_with_lost(pair: SimulatedPair) -> None:
    async with pair.client() as store:
        for key in ("destroyed", "deleted", "restored", "reused", "pruned"):
            await store.set(key, "old")
        await store.destroy("destroyed", version=1)
        await store.delete("deleted")
        await store.delete("restored")
        await store.undelete("restored")
        await store.destroy("reused")
        await store.set("reused", "new")
        await store.txn([{"op": "set", "key": "pruned", "value": "new"}] * 20)
        await store.set("expired", "old", ttl_ms=1)
        await asyncio.sleep(0.01)
        await store.set("end", "new")
        changes = []
        async for change in store.watch(last_id=FROM_START["Last-Event-ID"]):
            if change.key == "end":
                break
            changes.append(change)
    assert [change.key for change in changes if change.value == "old"] == ["restored"]
    assert sum(change.value == "new" for change in changes) == 21
    lost_keys = [change.key for change in changes if change.kind == "lost"]
    assert lost_keys == ["destroyed", "deleted", "reused", "pruned", "expired"]


@pytest.mark.parametrize("expires", [False, True])
@simulated()
async def test_slow_watcher_does_not_receive_a_value_that_was_readable_for_a_fast_one(
    pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch, expires: bool
) -> None:
    is_writable, take = asyncio.Event(), Watcher.take

    async def take_later(watcher: Watcher, timeout_s: float) -> bytes:
        if not watcher.needs_primary:
            await is_writable.wait()
        return await take(watcher, timeout_s)

    monkeypatch.setattr(Watcher, "take", take_later)
    monkeypatch.setattr(StoreView, "due", lambda *_: [])  # No record announces the expiry.
    async with (
        pair.client() as store,
        await pair.open(pair.a, "GET", "/watch") as slow,
        await pair.open(pair.a, "GET", "/watch", None, {"X-Read-From": "primary"}) as fast,
    ):
        await store.set("k", "marker-1", ttl_ms=2000)
        assert find_markers(await fast.content.readuntil(b"}")) == ["marker-1"]
        if expires:
            await asyncio.sleep(2)
        else:
            await store.destroy("k")
            await store.set("k", "marker-2")
        is_writable.set()
        markers = find_markers(await slow.content.readuntil(b"keepalive"))
        assert markers == ([] if expires else ["marker-2"])


@simulated()
async def test_watchers_share_the_read_of_a_value(pair: SimulatedPair) -> None:
    streams = [await pair.open(pair.a, "GET", "/watch") for _ in range(3)]
    with mock.patch.object(StoreView, "read", autospec=True, side_effect=StoreView.read) as read:
        await pair.set(pair.a, "k", "marker-1")
        for stream in streams:
            async with stream:
                assert find_markers(await stream.content.readuntil(b"}")) == ["marker-1"]
    assert sum("k" in call.args for call in read.call_args_list) == 1


@simulated()
async def test_replay_waits_for_a_destruction_that_a_restart_left_undecided(
    pair: SimulatedPair,
) -> None:
    a, b = pair.nodes
    await pair.set(a, "k", "marker-1")
    await asyncio.sleep(5)  # The tables contain the value by now.
    assert (await pair.request(a, "POST", "/destroy", {"key": "k"})).status == 200
    b.pause()
    a.kill()
    a.start()
    await pair.until_listening(a)
    assert (await pair.get(a, "/get?key=k")).status == 503
    async with await pair.open(a, "GET", "/watch", None, FROM_START) as stream:
        b.resume()
        assert not find_markers(await stream.content.readuntil(b"event: destroy"))


@simulated()
async def test_value_that_is_destroyed_during_its_assembly_is_neither_sent_nor_copied(
    pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def resolve_slowly(_: Any, text: bytes) -> bytes:
        await asyncio.sleep(1)
        return text

    monkeypatch.setattr(large_values, "resolve", resolve_slowly)
    monkeypatch.setattr(operations, "MANIFEST_MARK", b"")  # Every value counts as large.
    await pair.set(pair.a, "terraform/v", {"marker-1": 1})
    paths = (
        "/terraform/v",
        "/v1/terraform/data/v",
        "/v1/terraform/subkeys/v",
        "/get?key=terraform/v",
    )
    replies = asyncio.gather(
        *(pair.get(pair.a, path) for path in paths),
        pair.request(pair.a, "PATCH", paths[1], {"data": {"other": 1}}),
    )
    await asyncio.sleep(0.5)
    await pair.request(pair.a, "POST", "/destroy", {"key": "terraform/v", "version": 1})
    assert [reply.status for reply in await replies] == [503, 503, 503, 503, 404]
    assert (await pair.get(pair.a, "/get?key=terraform/v")).status == 404


@simulated(replication="available")
async def test_quarantine_omits_values_that_either_history_has_destroyed(
    pair: SimulatedPair,
) -> None:
    a, b = pair.nodes
    await pair.set(a, "shared", "marker-1")
    pair.partition(a, b)
    await pair.until_written(a, "reused", "marker-2")
    await pair.request(a, "POST", "/destroy", {"key": "reused"})
    await pair.set(a, "reused", "marker-3")
    await pair.promote(b, force=True)
    await pair.request(b, "POST", "/destroy", {"key": "shared", "version": 1})
    pair.loop.net.heal()
    await pair.until_ready()
    await pair.stop(a)
    rows = list(map(json.loads, pair.run_command(a, "quarantine").stdout.splitlines()))
    assert find_markers(rows) == ["marker-3"]


@pytest.mark.parametrize("knows_epoch_start", [True, False])
@simulated(replication="available")
async def test_quarantine_separates_lost_writes_from_the_shared_history(
    pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch, knows_epoch_start: bool
) -> None:
    a, b = pair.nodes
    if not knows_epoch_start:  # Release 0.5.0 omits the last field.
        monkeypatch.setattr(handshake, "Hello", lambda *fields: Hello(*fields[:-1]))
    async with pair.client() as store:
        await store.set("db", 1)
        await store.destroy("db")
        await store.set("db", 2)
        await store.put_policy("shared", [])
        await store.set("leaked", "marker-1")
        b.kill()
        await store.set("lost", "marker-2")
        await store.put_policy("lost", [])
    a.kill()
    b.start()
    await pair.until_listening(b)
    await pair.promote(b, force=True)
    await pair.request(b, "POST", "/destroy", {"key": "leaked"})
    await pair.start()
    result = pair.run_command(a, "quarantine")
    *others, lost = map(json.loads, result.stdout.splitlines())
    assert (lost["key"], lost["value"]) == ("lost", "marker-2")
    if knows_epoch_start:
        assert (others, "certain" in lost) == ([], False)
        assert "1 other changes" in result.stderr
    else:
        assert {row["certain"] for row in (*others, lost)} == {False}
