"""A node reports access files and master key files that do not have their apparent effect."""

import asyncio
import json
import re

import pytest

from secure_store import Unavailable
from secure_store.client import Conflict, NotFound
from store_support.simulated_host import Host
from store_support.simulated_pair import SimulatedPair, simulated

pytestmark = [pytest.mark.sim, pytest.mark.full]

REPORT_DELAY_S = 2.5
READ_RULES = [{"pattern": "*", "verbs": ["read"]}]
ADMIN_RULES = [{"pattern": "*", "verbs": ["read", "list", "admin"]}]
LEAKY_RULES = [
    {"pattern": "app/*", "verbs": ["read", "write", "delete", "list"]},
    {"pattern": "app/prod/*", "verbs": ["read", "list"]},
]


async def configure(pair: SimulatedPair, tokens: dict[str, str], **policies: object) -> None:
    for node in pair.nodes:
        node.log.clear()
        pair.write_tokens(node, tokens)
        pair.write_file(node, "policies.json", json.dumps(policies))
    await asyncio.sleep(REPORT_DELAY_S)


async def has_warning(pair: SimulatedPair, node: Host) -> bool:
    await asyncio.sleep(REPORT_DELAY_S)
    return "warnings" in (await pair.get(node, "/readyz")).json


def reported_roles(node: Host) -> list[str]:
    return [role for _, line in node.log for role in re.findall(r"WARNING.* role '(.+?)'", line)]


@simulated()
async def test_override_is_reported_until_the_policy_is_deleted(pair: SimulatedPair) -> None:
    await configure(pair, {}, app=READ_RULES)
    async with pair.client() as store:
        assert not (await store.put_policy("other", READ_RULES)).warnings
        assert (await store.put_policy("app", READ_RULES)).warnings
        assert await has_warning(pair, pair.b)
        for policies in ({}, {"app": []}):
            await configure(pair, {}, **policies)
            assert reported_roles(pair.b) == ["app"]
            assert await has_warning(pair, pair.b)
        for _ in range(2):
            await store.delete_policy("app", idempotency_key="once")
        assert await store.policy("app") == []
        assert not await has_warning(pair, pair.b)
        for role in ("app", "admin", "unknown"):
            with pytest.raises(NotFound):
                await store.delete_policy(role)
    await pair.stop(*pair.nodes)
    await pair.start()
    assert (await pair.get(pair.b, "/policies")).json["stored"] == ["other"]
    actions = [e["action"] for e in pair.audit_entries(pair.a) if e.get("key") == "policy app"]
    assert actions[0] != actions[1], "the audit log must distinguish PUT from DELETE"


@simulated()
async def test_deletion_cannot_lock_the_caller_out(pair: SimulatedPair) -> None:
    async with pair.client() as store:
        await store.put_policy("admin", ADMIN_RULES)
        await configure(pair, {}, admin=READ_RULES)
        with pytest.raises(Conflict):
            await store.delete_policy("admin")


@simulated()
async def test_undefined_role_of_a_static_token_is_reported(pair: SimulatedPair) -> None:
    await configure(pair, {"app": "no_pay"})
    assert await has_warning(pair, pair.b)
    assert reported_roles(pair.b) == ["no_pay"]
    async with pair.client() as store:
        await store.put_policy("no_pay", [])
        assert not await has_warning(pair, pair.b)
        await store.delete_policy("no_pay")
        assert await has_warning(pair, pair.b)


@pytest.mark.parametrize("kind", ["token", "approle", "secret_id"])
@simulated()
async def test_role_that_limits_an_adopted_credential_is_reported(
    pair: SimulatedPair, kind: str
) -> None:
    await configure(pair, {"old": "team"}, team=ADMIN_RULES)
    request = {
        "token": ("POST", "/tokens", {"roles": ["user"]}),
        "approle": ("PUT", "/approles/web", {"roles": ["user"]}),
        "secret_id": ("POST", "/approles/web/secret-ids", {}),
    }[kind]
    async with pair.client() as store:
        await store.put_approle("web", "user")
        assert (await pair.request(pair.a, *request, token="old")).status == 200
        assert (await store.adopt_tokens("file:old")).limited_by == ("admin", "team")
        await configure(pair, {})
        assert reported_roles(pair.a) == reported_roles(pair.b) == ["team"]
        if kind == "token":
            assert (await store.tokens())[0]["limited_by"] == ["admin", "team"]
        else:
            assert (await store.approle("web"))["undefined_roles"] == ["team"]


@simulated()
async def test_revocation_names_the_nodes_that_accept_a_static_token(pair: SimulatedPair) -> None:
    async with pair.client() as store:
        for nodes in ((), (pair.b,), pair.nodes):
            await configure(pair, {"lead": "admin"})
            await pair.request(pair.a, "POST", "/tokens", {"roles": ["user"]}, token="lead")
            for node in pair.nodes:
                pair.write_tokens(node, {"lead": "admin"} if node in nodes else {})
                node.send_sighup()
            warnings = " ".join((await store.revoke_token("file:lead")).warnings)
            assert re.findall(r"valid on node (\w)", warnings) == [node.name for node in nodes]
        pair.b.pause()
        # The primary waits for b, so the client also sends a copy there, which stays unanswered.
        with pytest.raises(Unavailable, match=r"404.*is still valid on node a.*may .* on node b"):
            await store.revoke_token("file:lead")


@simulated()
async def test_access_files_are_audited(pair: SimulatedPair) -> None:
    await configure(pair, {"new": "user"}, app=[])
    for _ in range(2):
        await configure(pair, {"new": "admin"}, app=READ_RULES)
    await configure(pair, {})
    entries = [e for e in pair.audit_entries(pair.b) if e.get("action", "").endswith("_file")]
    assert [re.sub(r" \w+=[0-9a-f]{16}$", "", entry["detail"]) for entry in entries] == [
        "loaded file:ops roles=admin",
        "added file:new roles=user",
        "added app",
        "changed file:new roles=admin",
        "changed app",
        "removed file:new",
        "removed app",
    ]


@simulated()
async def test_master_key_file_that_would_fail_a_start_is_reported(pair: SimulatedPair) -> None:
    a, path = pair.a, pair.a.files / "master.key"
    old_key = path.read_bytes()
    assert (await pair.request(a, "POST", "/admin/rotate", {"master": True})).status == 200
    assert not await has_warning(pair, a)
    new_key = path.read_bytes()
    for content in (b"invalid", new_key, old_key):
        path.write_bytes(content)
        assert await has_warning(pair, a) == (content != new_key)
    assert (await pair.request(a, "POST", "/admin/rotate", {"master": True})).status == 200
    assert not await has_warning(pair, a)
    path.write_bytes(new_key)  # A start now finds the key in master.key.old.
    assert not await has_warning(pair, a)
    await pair.stop(a)
    await pair.start()
    path.unlink()
    assert await has_warning(pair, a)


def policy_warnings(node: Host) -> list[str]:
    return [line for _, line in node.log if re.search(r"WARNING.*(such as|add the rule)", line)]


@simulated()
async def test_policy_changes_return_and_log_their_warnings(pair: SimulatedPair) -> None:
    await configure(pair, {"app": "dev"})
    async with pair.client() as store:
        (leak,) = (await store.put_policy("dev", LEAKY_RULES)).warnings
        remedy = json.loads(leak.partition("add the rule ")[2])
        assert not (await store.put_policy("dev", [*LEAKY_RULES, remedy])).warnings
        for key, status in (("app/prod/db", 403), ("app/test/db", 200)):
            for path, body in (("/set", {"key": key, "value": 1}), ("/delete", {"key": key})):
                reply = await pair.request(pair.a, "POST", path, body, token="app")
                assert reply.status == status
        assert not (await store.put_policy("user", [])).warnings
        for _ in range(2):
            (growth,) = (await store.delete_policy("user", idempotency_key="once")).warnings
        (ended_denial,) = (await store.delete_policy("dev")).warnings
    lines = policy_warnings(pair.a)
    assert all(w in line for w, line in zip((leak, growth, ended_denial), lines, strict=True))


@simulated()
async def test_policies_file_is_checked_at_reload_and_at_start(pair: SimulatedPair) -> None:
    await configure(pair, {}, dev=LEAKY_RULES, user=[])
    assert reported_roles(pair.b) == ["dev"]
    await configure(pair, {}, dev=LEAKY_RULES)
    assert reported_roles(pair.b) == ["user"]
    await pair.stop(pair.b)
    pair.b.log.clear()
    await pair.start()
    await asyncio.sleep(REPORT_DELAY_S)
    assert reported_roles(pair.b) == ["dev"]
