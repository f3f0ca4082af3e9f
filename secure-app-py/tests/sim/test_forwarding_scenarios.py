"""Scenarios in which the replica forwards requests to the primary, in virtual time."""

import asyncio
import base64
from functools import partial
from typing import Any
from unittest import mock

import pytest

from secure_store import SecureClient, Trust
from secure_store.api.pipeline import access
from secure_store.client.session import PRIMARY_WAIT_S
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


async def start_behind_nat(pair: SimulatedPair) -> None:
    for node in pair.nodes:
        node.flags["behind_nat"] = "yes"
    await pair.start()


async def create_token(pair: SimulatedPair, role: str, **fields: object) -> str:
    reply = await pair.request(pair.b, "POST", "/tokens", {"roles": [role], **fields})
    return reply.json["token"]


@simulated(is_started=False)
async def test_token_has_same_rights_at_both_nodes(pair: SimulatedPair) -> None:
    await start_behind_nat(pair)
    rules = [{"pattern": "own/*", "verbs": ["write"]}, {"pattern": "shared/*", "verbs": ["read"]}]
    assert (await pair.request(pair.b, "PUT", "/policies/shop", {"rules": rules})).status == 200
    token = await create_token(pair, "shop", name="checkout")
    await pair.set(pair.b, "shared/k", 1)
    for node in pair.nodes:
        # Another client at the same address exceeds the limit on invalid tokens.
        while (status := (await pair.request(node, "GET", "/list", token="typo")).status) == 401:
            pass
        assert status == 429
        request = partial(pair.request, node, headers=FROM_PRIMARY, token=token)
        for key, statuses in (("own/k", (200, 403)), ("shared/k", (403, 200))):
            write = await request("POST", "/set", {"key": key, "value": 2})
            read = await request("GET", f"/get?key={key}")
            assert (write.status, read.status) == statuses
            await asyncio.sleep(0.11)  # Every entry is written within 0.1 s.
            for reply in (write, read):
                deciding_node = pair.a if reply.status == 200 else node
                entry = find_entry(pair, deciding_node, reply.headers["X-Request-Id"])
                assert (entry["name"], entry["key"]) == ("checkout", key)


@simulated(is_started=False)
async def test_use_limit_does_not_change_target_of_request(pair: SimulatedPair) -> None:
    await start_behind_nat(pair)
    request = partial(pair.request, pair.b, token=await create_token(pair, "admin", uses=9))
    assert (await request("POST", "/admin/rotate", {})).status == 421
    assert (await request("GET", "/status")).status == 421
    assert (await request("GET", "/whoami")).status == 200
    headers = {"User-Agent": "Go-http-client/1.1"}
    mount = await request("GET", "/v1/sys/internal/ui/mounts/shop/prod", headers=headers)
    assert mount.json["data"]["path"] == "shop/prod/"


@simulated()
async def test_audit_failure_keeps_outcome_unknown(pair: SimulatedPair) -> None:
    pair.a.pause()
    with mock.patch.object(access, "wait_for_audit", side_effect=access.audit_unavailable_error()):
        reply = await pair.set(pair.b, "k", 1, FORWARD)
    assert (reply.json["error"], reply.json["definite"]) == ("Audit log unavailable", False)


@simulated(replication="available")
async def test_disconnected_replica_does_not_call_a_new_token_invalid(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    pair.partition(a, b)
    await asyncio.sleep(SILENCE_S)
    await pair.until_written(a, "k", 1)
    token = (await pair.request(a, "POST", "/tokens", {"roles": ["user"]})).json["token"]
    for path in ("/get?key=k", "/v1/secret/data/k", "/watch", "/status"):
        for headers in (None, FORWARD):
            assert (await pair.request(b, "GET", path, None, headers, token=token)).status == 503
    trust = Trust(cert=[node.files / "pinned.crt" for node in pair.nodes])
    async with SecureClient(pair.urls[::-1], token, tls=trust) as store:
        assert (await store.get("k")).value == 1
    pair.loop.net.heal()
    await pair.until_ready()
    for node in pair.nodes:
        assert (await pair.request(node, "GET", "/list", token=token + "x")).status == 401


def client_with_token(pair: SimulatedPair, token: str, **options: Any) -> SecureClient:
    trust = Trust(cert=[node.files / "pinned.crt" for node in pair.nodes])
    return SecureClient(pair.urls[::-1], token, tls=trust, **options)


@pytest.mark.parametrize("outage", ["restart", "pause"])
@simulated(replication="available")
async def test_new_token_outlasts_a_short_outage(pair: SimulatedPair, outage: str) -> None:
    a, b = pair.nodes
    pair.partition(a, b)
    await asyncio.sleep(SILENCE_S)
    await pair.until_written(a, "k", 1)
    token = (await pair.request(a, "POST", "/tokens", {"roles": ["admin"]})).json["token"]
    async with client_with_token(pair, token) as store:
        if outage == "restart":
            await pair.stop(a)
            pair.loop.call_later(PRIMARY_WAIT_S - 0.2, pair.loop.net.heal)
            pair.loop.call_later(PRIMARY_WAIT_S - 0.2, a.start)
        else:
            a.pause()
            pair.loop.call_later(PRIMARY_WAIT_S - 0.2, a.resume)
        entry, written = await asyncio.gather(store.get("k"), store.set("n", 1))
    assert (entry.value, written.version) == (1, 1)
