"""Tests that removing a static token gives its descendants no permission, on any node."""

import asyncio
import json
from pathlib import Path

import pytest

from secure_store.config import ConfigError
from secure_store.node.static_roles import read_removed_tokens
from secure_store.storage.last_roles import FILE_NAME, LastRoles
from store_support.simulated_host import Host
from store_support.simulated_pair import SimulatedPair, simulated

pytestmark = pytest.mark.sim

READ_ONLY = ["read", "list"]


def set_lead(pair: SimulatedPair, node: Host, role: str | None) -> None:
    """Give the static token `lead` a role in one node's tokens file, or remove it."""
    pair.write_tokens(node, {"lead": role} if role else {})
    node.send_sighup()


async def create_child(pair: SimulatedPair) -> str:
    """Add `lead` as an admin on both nodes, and return a token that it has created."""
    for node in pair.nodes:
        set_lead(pair, node, "admin")
    reply = await pair.request(pair.a, "POST", "/tokens", {"roles": ["admin"]}, token="lead")
    return reply.json["token"]


async def wait_until_replicated(pair: SimulatedPair) -> None:
    await pair.until(lambda: "file:lead" in read_removed_tokens(pair.b.node.view)[1])


async def get_verbs(pair: SimulatedPair, node: Host, token: str) -> list[str]:
    return (await pair.request(node, "GET", "/capabilities?key=k", token=token)).json["verbs"]


@simulated()
async def test_child_of_an_unchanged_token_keeps_working(pair: SimulatedPair) -> None:
    child = await create_child(pair)
    verbs = await get_verbs(pair, pair.a, child)
    for node in pair.nodes:
        set_lead(pair, node, None)
    await wait_until_replicated(pair)
    for node in pair.nodes:
        assert await get_verbs(pair, node, child) == verbs


@simulated()
async def test_node_remembers_roles_that_only_it_has_loaded(pair: SimulatedPair) -> None:
    child = await create_child(pair)
    set_lead(pair, pair.b, "user")
    await pair.stop(pair.b)
    set_lead(pair, pair.b, None)
    await pair.start()
    assert await get_verbs(pair, pair.b, child) == READ_ONLY


@pytest.mark.full
@pytest.mark.parametrize("is_replaced", [False, True])
@simulated()
async def test_limit_survives_a_failover_to_a_node_that_missed_it(
    pair: SimulatedPair, is_replaced: bool
) -> None:
    child = await create_child(pair)
    await pair.stop(pair.b)
    if is_replaced:
        pair.b.erase()
        await asyncio.sleep(0.2)  # The primary may still be storing the replica's last checkpoint.
        pair.remove_anchors(pair.a)
    set_lead(pair, pair.a, "user")
    set_lead(pair, pair.a, None)
    assert await get_verbs(pair, pair.a, child) == READ_ONLY
    set_lead(pair, pair.b, None)
    await pair.start()
    await wait_until_replicated(pair)
    await pair.stop(pair.a)
    assert (await pair.promote(pair.b)).status == 200
    assert await get_verbs(pair, pair.b, child) == READ_ONLY


def test_failed_write_keeps_the_roles_and_is_retried(tmp_path: Path) -> None:
    roles = {"file:lead": ("user",)}
    last_roles = LastRoles(tmp_path / "missing")
    last_roles.update(roles)
    assert last_roles.by_name == roles
    (tmp_path / "missing").mkdir()
    last_roles.update({})
    assert LastRoles(tmp_path / "missing").by_name == roles


@pytest.mark.parametrize("content", [b"", b"[]", b'{"file:a": "user"}', b'{"\xff": []}'])
def test_corrupt_file_is_rejected(tmp_path: Path, content: bytes) -> None:
    (tmp_path / FILE_NAME).write_bytes(content)
    with pytest.raises(ConfigError, match=FILE_NAME):
        LastRoles(tmp_path)


@simulated()
async def test_descendants_of_a_suspended_token_cannot_be_adopted(pair: SimulatedPair) -> None:
    child = await create_child(pair)
    file = pair.a.files / "tokens.json"
    ops, lead = json.loads(file.read_text())
    for roles, status in (([], 409), (["admin"], 200)):
        file.write_text(json.dumps([ops, {**lead, "roles": roles}]))
        reply = await pair.request(pair.a, "POST", "/tokens/adopt", {"accessor": "file:lead"})
        assert reply.status == status
    assert "write" in await get_verbs(pair, pair.a, child)


@pytest.mark.parametrize("is_removed", [False, True])
@simulated()
async def test_adoption_restores_no_permission_that_the_parent_has_lost(
    pair: SimulatedPair, is_removed: bool
) -> None:
    child = await create_child(pair)
    set_lead(pair, pair.a, "user")
    if is_removed:
        set_lead(pair, pair.a, None)
    assert await get_verbs(pair, pair.a, child) == READ_ONLY
    reply = await pair.request(pair.a, "POST", "/tokens/adopt", {"accessor": "file:lead"})
    assert (reply.status, reply.json["tokens"]) == (200, 1)
    assert await get_verbs(pair, pair.a, child) == READ_ONLY


@simulated()
async def test_unusable_tokens_file_is_reported_until_it_is_repaired(pair: SimulatedPair) -> None:
    async def warnings() -> list[str]:
        return (await pair.request(pair.a, "GET", "/readyz")).json.get("warnings", [])

    before = await warnings()
    pair.expected_errors.append("cannot reload the tokens")
    pair.write_file(pair.a, "tokens.json", "[")
    pair.a.send_sighup()
    assert len(await warnings()) == len(before) + 1
    set_lead(pair, pair.a, "admin")
    assert await warnings() == before
