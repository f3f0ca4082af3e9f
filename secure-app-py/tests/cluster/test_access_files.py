"""Tests of changes to the tokens file and the policies file, and of requests that lose access."""

import asyncio
import json
import os
import signal
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from secure_store.vendor.nodekit.system.files import write_durably
from store_support.cluster import DEADLINE_S, Pair, http_request, make_pair, open_stream
from testkit.cluster import Reply
from testkit.cluster.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.full]

OPS, LEAD, NEW = (f"{name}-0123456789abcdefghijklmn" for name in ("ops", "lead", "new"))
READ_ONLY = ["read", "list"]


def write_tokens(root: Path, **others: tuple[str, str]) -> None:
    """Write a tokens file with the admin `ops`, and a (token, role) for each other name."""
    entries = [
        {"name": name, "token": token, "roles": [role]}
        for name, (token, role) in {"ops": (OPS, "admin"), **others}.items()
    ]
    write_durably(root / "tokens.json", json.dumps(entries).encode(), is_secret=True)


def write_policies(root: Path, **patterns: str) -> None:
    """Write a policies file in which each role may read one pattern."""
    roles = {role: [{"pattern": pattern, "verbs": ["read"]}] for role, pattern in patterns.items()}
    (root / "policies.json").write_text(json.dumps(roles))


@pytest.fixture
async def pair(tmp_path: Path) -> AsyncIterator[Pair]:
    write_tokens(tmp_path, lead=(LEAD, "admin"))
    write_policies(tmp_path, app="*")
    flags = ("--tokens_file=tokens.json", "--policies_file=policies.json")
    cluster = make_pair(tmp_path, *flags, headers={"Authorization": f"Bearer {OPS}"})
    async with cluster:
        yield cluster


async def send(
    pair: Pair, token: str, method: str, path: str, body: Any = None, *, node: int = 0
) -> Reply:
    async with pair.client(node, headers={"Authorization": f"Bearer {token}"}) as client:
        return await http_request(client, method, path, body)


async def create_token(pair: Pair, parent: str, role: str = "admin") -> str:
    return (await send(pair, parent, "POST", "/tokens", {"roles": [role]})).json["token"]


async def log_in(pair: Pair, name: str, *, creator: str, issuer: str) -> str:
    """Create an admin AppRole and a secret ID, and return the token of a login."""
    await send(pair, creator, "PUT", f"/approles/{name}", {"roles": ["admin"]})
    issued = (await send(pair, issuer, "POST", f"/approles/{name}/secret-ids", {})).json
    body = {"role_id": issued["role_id"], "secret_id": issued["secret_id"]}
    return (await send(pair, "", "POST", "/login", body)).json["token"]


async def wait_for_verbs(pair: Pair, token: str, verbs: list[str] | None) -> None:
    """Wait until both nodes grant exactly `verbs` on the key `k`, or reject the token if None."""

    async def has_verbs() -> bool:
        replies = [await send(pair, token, "GET", "/capabilities?key=k", node=n) for n in (0, 1)]
        return all(reply.json.get("verbs") == verbs for reply in replies)

    await until(has_verbs, f"the verbs {verbs}", timeout_s=DEADLINE_S, poll_s=0.2)


async def test_removed_or_replaced_token_is_rejected_and_its_streams_end(pair: Pair) -> None:
    for old, entries in ((LEAD, {"lead": (NEW, "user")}), (NEW, {})):
        async with (
            open_stream(pair, 0, "/watch?prefix=", old) as watch,
            open_stream(pair, 1, "/events", old) as events,
        ):
            write_tokens(pair.root, **entries)
            for stream in (watch, events):
                assert b"event: end" in await stream.read()
        for node in (0, 1):
            assert (await send(pair, old, "GET", "/whoami", node=node)).status == 401
        await wait_for_verbs(pair, NEW, READ_ONLY if entries else None)


async def test_revoking_the_descendants_applies_the_removal_first(pair: Pair) -> None:
    child = await create_token(pair, LEAD)
    write_tokens(pair.root)
    assert (await send(pair, OPS, "DELETE", "/tokens", {"accessor": "file:lead"})).status == 200
    for token in (LEAD, child):
        assert (await send(pair, token, "POST", "/tokens", {"roles": ["admin"]})).status == 401


async def test_unusable_files_keep_the_previous_contents(pair: Pair) -> None:
    app = await create_token(pair, OPS, "app")
    (pair.root / "tokens.json").write_text("[{")
    (pair.root / "policies.json").unlink()
    for node in pair.nodes:
        await node.wait_log("cannot reload the tokens")
        await node.wait_log("cannot reload the policies")
        if sys.platform != "win32":
            os.kill(node.pid, signal.SIGHUP)
            await node.wait_log("SIGHUP")
    await wait_for_verbs(pair, app, ["read"])
    assert (await send(pair, LEAD, "GET", "/whoami")).status == 200
    write_tokens(pair.root, lead=(LEAD, "user"))
    await wait_for_verbs(pair, LEAD, READ_ONLY)


async def test_static_token_limits_and_ends_all_descendants(pair: Pair) -> None:
    child = await create_token(pair, LEAD)
    login = await log_in(pair, "created", creator=child, issuer=OPS)
    descendants = [
        child,
        await create_token(pair, child),
        login,
        await create_token(pair, login),
        await log_in(pair, "issued", creator=OPS, issuer=LEAD),
        await log_in(pair, "nested", creator=login, issuer=OPS),
    ]
    unrelated = await log_in(pair, "unrelated", creator=OPS, issuer=OPS)
    all_verbs = (await send(pair, OPS, "GET", "/capabilities?key=k")).json["verbs"]
    write_tokens(pair.root, lead=(LEAD, "user"))
    for token in descendants:
        await wait_for_verbs(pair, token, READ_ONLY)
    write_tokens(pair.root)
    await wait_for_verbs(pair, LEAD, None)
    for token in descendants:
        await wait_for_verbs(pair, token, None)
    await pair.terminate_all()
    write_tokens(pair.root, lead=(NEW, "admin"))
    await pair.start_all()
    for token in descendants:
        await wait_for_verbs(pair, token, None)
    await wait_for_verbs(pair, unrelated, all_verbs)
    write_tokens(pair.root, lead=(LEAD, "admin"))
    for token in descendants:
        await wait_for_verbs(pair, token, all_verbs)


@pytest.mark.parametrize("changed_file", ["tokens", "policies"])
async def test_open_watches_lose_the_keys_that_a_change_forbids(
    pair: Pair, changed_file: str
) -> None:
    write_policies(pair.root, app="*", narrow="public/*")
    write_tokens(pair.root, lead=(LEAD, "app"))
    await wait_for_verbs(pair, LEAD, ["read"])
    child = (await send(pair, LEAD, "POST", "/tokens/self/children", {})).json["token"]
    async with (
        open_stream(pair, 0, "/watch?prefix=", LEAD) as own_watch,
        open_stream(pair, 1, "/watch?prefix=", child) as child_watch,
    ):
        if changed_file == "tokens":
            write_tokens(pair.root, lead=(LEAD, "narrow"))
        else:
            write_policies(pair.root, app="public/*")
        await wait_for_verbs(pair, child, [])
        for key in ("hidden", "public/k"):
            await send(pair, OPS, "POST", "/set", {"key": key, "value": 1})
        for watch in (own_watch, child_watch):
            assert b"hidden" not in await watch.readuntil(b"public/k")


async def test_reloaded_policies_file_does_not_replace_a_stored_policy(pair: Pair) -> None:
    app, other = await create_token(pair, OPS, "app"), await create_token(pair, OPS, "other")
    await send(pair, OPS, "PUT", "/policies/app", {"rules": [{"pattern": "*", "verbs": ["list"]}]})
    write_policies(pair.root, app="k", other="k")
    await wait_for_verbs(pair, other, ["read"])
    await wait_for_verbs(pair, app, ["list"])
    write_policies(pair.root)
    await wait_for_verbs(pair, other, [])


@pytest.mark.parametrize("change", ["revocation", "policy"])
async def test_write_fails_behind_an_undecided_loss_of_access(pair: Pair, change: str) -> None:
    rules = [{"pattern": "*", "verbs": ["write"]}]
    await send(pair, OPS, "PUT", "/policies/writer", {"rules": rules})
    token = await create_token(pair, OPS, "writer")

    async def last_seq() -> int:
        return (await send(pair, OPS, "GET", "/status")).json["last_seq"]

    async def is_appended() -> bool:
        return await last_seq() > seq

    seq = await last_seq()
    pair.pause(1)  # The change stays undecided until the primary continues alone.
    loss = asyncio.create_task(
        send(pair, token, "DELETE", "/tokens/self")
        if change == "revocation"
        else send(pair, OPS, "PUT", "/policies/writer", {"rules": []})
    )
    await until(is_appended)
    write = await send(pair, token, "POST", "/set", {"key": "k", "value": 1})
    await loss
    assert write.status in (401, 403, 503)
    assert await last_seq() == seq + 1
