"""Tests that removing a static token gives its descendants no permission, on any node."""

from __future__ import annotations

import hashlib
import json
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from secure_store.config import ConfigError
from secure_store.node.static_roles import read_removed_tokens
from secure_store.storage.last_roles import FILE_NAME, LastRoles
from store_support.cluster import DEADLINE_S
from store_support.in_process_pair import NODES, InProcessPair, in_process_pair
from testkit.cluster import until

pytestmark = pytest.mark.cluster

READ_ONLY = ["read", "list"]


def set_lead(pair: InProcessPair, node: int, role: str | None, *, reload: bool = True) -> None:
    """Give `lead` a role in one node's tokens file, or remove it. A token's secret is its name."""
    entries = [
        {"name": name, "roles": [each], "sha256": hashlib.sha256(name.encode()).hexdigest()}
        for name, each in (("ops", "admin"), ("lead", role))
        if each
    ]
    (pair.root / f"tokens{node}.json").write_text(json.dumps(entries))
    if reload:
        pair.send_sighup[node]()


async def get_verbs(pair: InProcessPair, node: int, token: str) -> list[str]:
    return (await pair.send(node, token, "GET", "/capabilities?key=k")).json["verbs"]


async def wait_until_replicated(pair: InProcessPair) -> None:
    async def is_replicated() -> bool:
        return "file:lead" in read_removed_tokens(pair.nodes[0].view)[1]

    await until(is_replicated, timeout_s=DEADLINE_S)


@pytest.fixture
async def pair(tmp_path: Path) -> AsyncIterator[InProcessPair]:
    async with in_process_pair(tmp_path, "ops") as pair:
        for node in reversed(NODES):
            set_lead(pair, node, "admin", reload=False)
            (tmp_path / f"policies{node}.json").write_text("{}")
            await pair.start(node)
        await pair.wait_in_step()
        yield pair


@pytest.fixture
async def child(pair: InProcessPair) -> str:
    return (await pair.send(0, "lead", "POST", "/tokens", {"roles": ["admin"]})).json["token"]


async def test_child_of_an_unchanged_token_keeps_working(pair: InProcessPair, child: str) -> None:
    verbs = await get_verbs(pair, 0, child)
    for node in NODES:
        set_lead(pair, node, None)
    await wait_until_replicated(pair)
    for node in NODES:
        assert await get_verbs(pair, node, child) == verbs


async def test_node_remembers_roles_that_only_it_has_loaded(
    pair: InProcessPair, child: str
) -> None:
    set_lead(pair, 1, "user")
    await pair.stop(1)
    set_lead(pair, 1, None, reload=False)
    await pair.start(1)
    await pair.wait_in_step()
    assert await get_verbs(pair, 1, child) == READ_ONLY


@pytest.mark.full
@pytest.mark.parametrize("is_replaced", [False, True])
async def test_limit_survives_a_failover_to_a_node_that_missed_it(
    pair: InProcessPair, child: str, is_replaced: bool
) -> None:
    await pair.stop(1)
    if is_replaced:
        shutil.rmtree(pair.root / "1")
    set_lead(pair, 0, "user")
    set_lead(pair, 0, None)
    assert await get_verbs(pair, 0, child) == READ_ONLY
    set_lead(pair, 1, None, reload=False)
    await pair.start(1)
    await wait_until_replicated(pair)
    await pair.wait_in_step()
    await pair.stop(0)
    await pair.promote_replica()
    assert await get_verbs(pair, 1, child) == READ_ONLY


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


async def test_descendants_of_a_suspended_token_cannot_be_adopted(
    pair: InProcessPair, child: str
) -> None:
    file = pair.root / "tokens0.json"
    ops, lead = json.loads(file.read_text())
    for roles, status in (([], 409), (["admin"], 200)):
        file.write_text(json.dumps([ops, {**lead, "roles": roles}]))
        reply = await pair.send(0, "ops", "POST", "/tokens/adopt", {"accessor": "file:lead"})
        assert reply.status == status
    assert "write" in await get_verbs(pair, 0, child)


async def test_unusable_tokens_file_is_reported_until_it_is_repaired(pair: InProcessPair) -> None:
    async def warnings() -> list[str]:
        return (await pair.send(0, "ops", "GET", "/readyz")).json.get("warnings", [])

    before = await warnings()
    (pair.root / "tokens0.json").write_text("[")
    pair.send_sighup[0]()
    assert len(await warnings()) == len(before) + 1
    set_lead(pair, 0, "admin")
    assert await warnings() == before
