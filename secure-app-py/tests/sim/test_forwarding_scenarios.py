"""Scenarios in which the replica forwards requests to the primary, in virtual time."""

from __future__ import annotations

import asyncio
import base64
from functools import partial
from typing import Any

import pytest

from store_support.simulated_host import Host
from store_support.simulated_pair import ADMIN_TOKEN, FROM_PRIMARY, SimulatedPair, simulated

pytestmark = [pytest.mark.sim, pytest.mark.full]

FORWARD = {"X-Forward": "true"}
TERRAFORM = {"Authorization": "Basic " + base64.b64encode(f"ci:{ADMIN_TOKEN}".encode()).decode()}
SILENCE_S = 1.6  # The link's timeout, and the interval of a node's timers.


def find_entry(pair: SimulatedPair, node: Host, request_id: str) -> dict[str, Any]:
    (entry,) = (entry for entry in pair.audit_entries(node) if entry["request_id"] == request_id)
    return entry


@simulated()
async def test_replica_forwards_only_on_request(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    forward = partial(pair.request, b, headers=FORWARD)
    assert (await pair.set(b, "k", 1)).status == 421
    written = await pair.set(b, "k", "é", FORWARD)
    assert (written.status, written.headers["ETag"]) == (200, '"1"')
    conflict = await forward("POST", "/set", {"key": "k", "value": 2, "expected_version": 7})
    assert conflict.status == 409
    assert (await pair.get(b, "/get?key=k", FORWARD | FROM_PRIMARY)).json["value"] == "é"
    headers = FORWARD | {"Idempotency-Key": "a"}
    retries = [await forward("POST", "/delete", {"key": "k"}, headers=headers) for _ in range(2)]
    assert [reply.headers.get("Idempotent-Replay") for reply in retries] == [None, "true"]
    vault = await forward("POST", "/v1/secret/data/v", {"data": {"a": "b"}})
    assert vault.json["data"]["version"] == 1
    token = (await forward("POST", "/tokens", {"roles": ["user"], "uses": 1})).json["token"]
    assert [(await forward("GET", "/list", token=token)).status for _ in range(2)] == [200, 401]

    a.pause()
    async with asyncio.timeout(SILENCE_S):
        silent = await pair.set(b, "k", 3, FORWARD)
        disconnected = await pair.set(b, "k", 4, FORWARD)
    assert (silent.status, silent.json["definite"]) == (503, False)
    assert (disconnected.status, disconnected.json["definite"]) == (503, True)


@simulated()
async def test_primary_audits_real_caller(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    caller = pair.loop.process("caller")
    pair.loop.net.hosts[caller.name] = "10.0.0.7"
    pair.loop.net.reset(lambda connection: connection.client.process is None)
    await asyncio.sleep(0)  # The next requests open new connections.

    headers = FORWARD | {"X-Request-Id": "forwarded"}
    assert (await caller.spawn(pair.set(b, "k", 1, headers))).status == 200
    headers = {"Forwarded": f'for="10.1.2.3";mac={"0" * 64}', "X-Request-Id": "unproven"}
    assert (await caller.spawn(pair.set(a, "k", 1, headers))).status == 200
    await asyncio.sleep(0.11)  # Every entry is written within 0.1 s.
    entry = find_entry(pair, a, "forwarded")
    assert (entry["action"], entry["addr"], entry["key"]) == ("set_value", "10.0.0.7", "k")
    assert find_entry(pair, b, "forwarded")["action"] == "forward/set_value"
    assert find_entry(pair, a, "unproven")["addr"] == "10.0.0.7"


@simulated()
async def test_forwarded_watch_ends_when_primary_is_silent(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    assert (await pair.get(b, "/watch", FROM_PRIMARY)).status == 421
    async with await pair.open(b, "GET", "/watch", None, FORWARD | FROM_PRIMARY) as response:
        await pair.set(a, "k", 1)
        await response.content.readuntil(b"event: set")
        a.pause()
        async with asyncio.timeout(SILENCE_S):
            assert b'"key":"k"' in await response.content.read()


@simulated()
async def test_terraform_keeps_its_address_after_promotion(pair: SimulatedPair) -> None:
    state = {"version": 4, "serial": 1, "resources": ["x" * 600_000]}
    terraform = partial(pair.request, pair.a, headers=TERRAFORM)
    assert (await terraform("LOCK", "/terraform/a", {"ID": "1"})).status == 200
    assert (await pair.promote(pair.b)).status == 200
    await pair.until_ready()
    assert (await terraform("LOCK", "/terraform/a", {"ID": "2"})).status == 423
    assert (await terraform("POST", "/terraform/a?ID=1", state)).status == 200
    assert (await terraform("GET", "/terraform/a")).json == state
    assert (await terraform("UNLOCK", "/terraform/a", {"ID": "1"})).status == 200
