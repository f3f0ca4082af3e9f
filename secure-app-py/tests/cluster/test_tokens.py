"""Tests of the lifecycle and permissions of tokens, and of the streams that they open.

A token's accessor is its public ID. A child token is one that was created with another token, its
parent. Node 0 is the primary and node 1 is the replica.
"""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from store_support.cluster import (
    ADMIN,
    USER,
    http_get,
    http_request,
    json_body,
    make_pair,
    open_stream,
    running_pair,
    set_value,
)
from testkit.cluster import Cluster, HttpClient, Reply, until

pytestmark = [pytest.mark.cluster, pytest.mark.full]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running_pair(tmp_path_factory.mktemp("identity")) as cluster:
        yield cluster


@pytest.fixture
async def admin(cluster: Cluster):
    async with cluster.client(0) as client:
        yield client


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


async def put_policy(admin: HttpClient, role: str, *rules: dict[str, Any]) -> None:
    assert (await http_request(admin, "PUT", f"/policies/{role}", {"rules": rules})).status == 200


async def create_token(client: HttpClient, **fields: Any) -> dict[str, Any]:
    reply = await http_request(client, "POST", "/tokens", fields)
    assert reply.status == 200, reply.body
    return reply.json


async def test_child_token_never_exceeds_parent(cluster, admin) -> None:
    rules = [{"pattern": "tokens", "verbs": ["admin"]}, {"pattern": "team/*", "verbs": ["read"]}]
    await put_policy(admin, "lead", *rules)
    await put_policy(admin, "member", {"pattern": "team/docs/*", "verbs": ["read"]})
    lead = await create_token(admin, roles=["lead"], ttl_ms=60_000)
    async with cluster.client(0, headers=bearer(lead["token"])) as client:
        for roles in (["admin"], ["user"], ["member", "admin"]):
            rejected = await http_request(client, "POST", "/tokens", {"roles": roles})
            assert rejected.status == 403, roles
            assert rejected.body == b'{"error":"Insufficient permissions"}'
            assert 'error="insufficient_scope"' in rejected.headers["www-authenticate"]
        child = await create_token(client, roles=["member"], ttl_ms=86_400_000)
        without_ttl = await create_token(client, roles=["member"])
    assert child["expires_ms"] == without_ttl["expires_ms"] == lead["expires_ms"]
    rows = {t["accessor"]: t for t in (await http_get(admin, "/tokens")).json["tokens"]}
    assert rows[child["accessor"]]["parent"] == lead["accessor"]
    assert rows[lead["accessor"]]["parent"] == "demo:admin"
    # A later policy change cannot give the child more than its parent has.
    await set_value(admin, "team/docs/a", 1)
    await set_value(admin, "wider", 1)
    await put_policy(admin, "member", {"pattern": "*", "verbs": ["read"]})
    for index in (0, 1):
        async with cluster.client(index, headers=bearer(child["token"])) as client:
            assert (await http_get(client, "/get?key=team/docs/a")).status == 200
            assert (await http_get(client, "/get?key=wider")).status == 403
    async with cluster.client(0) as any_admin:
        revoked = await http_request(any_admin, "DELETE", "/tokens", {"accessor": lead["accessor"]})
        assert "x-replication" not in revoked.headers
    for index in (0, 1):
        for revoked_token in (lead, child, without_ttl):
            async with cluster.client(index, headers=bearer(revoked_token["token"])) as client:
                assert (await http_get(client, "/get?key=team/docs/a")).status == 401


async def test_children_expire_with_parent_on_both_nodes(cluster, admin) -> None:
    # The parent must stay valid until it has created the child.
    parent = await create_token(admin, roles=["admin"], ttl_ms=3_000)
    async with cluster.client(0, headers=bearer(parent["token"])) as client:
        child = await create_token(client, roles=["user"])
    for index in (0, 1):
        async with cluster.client(index, headers=bearer(child["token"])) as client:

            async def is_rejected(client: HttpClient = client) -> bool:
                return (await http_get(client, "/list")).status == 401

            await until(is_rejected)


async def test_use_limit_is_exact_under_concurrency(cluster: Cluster, admin: HttpClient) -> None:
    three_uses = await create_token(admin, roles=["admin"], uses=3)
    async with cluster.client(1, headers=bearer(three_uses["token"])) as replica:
        redirect = await http_get(replica, "/list")
        assert (redirect.status, redirect.json["primary"]) == (421, cluster.url(0))

    async def use_token() -> int:
        async with cluster.client(0, headers=bearer(three_uses["token"])) as client:
            return (await http_get(client, "/list")).status

    statuses = sorted(await asyncio.gather(*(use_token() for _ in range(9))))
    assert statuses == [200] * 3 + [401] * 6

    async def all_uses_are_audited() -> bool:
        entries = (await http_get(admin, "/audit?limit=1000")).json["entries"]
        actions = [e["action"] for e in entries if e["who"] == f"token:{three_uses['accessor']}"]
        assert len(actions) <= 3
        return actions == ["list_keys"] * 3

    await until(all_uses_are_audited)
    limited = await create_token(admin, roles=["admin"], uses=5)
    async with cluster.client(0, headers=bearer(limited["token"])) as client:
        rejected = await http_request(client, "POST", "/tokens", {"roles": ["user"]})
        assert rejected.status == 403, "a child token would bypass the limit"


async def test_children_of_static_token_are_revoked_by_its_name(cluster, admin) -> None:
    child = await create_token(admin, roles=["user"])
    assert (
        await http_request(admin, "DELETE", "/tokens", {"accessor": "demo:admin"})
    ).status == 200
    async with cluster.client(0, headers=bearer(child["token"])) as client:
        assert (await http_get(client, "/list")).status == 401
    unknown = await http_request(admin, "DELETE", "/tokens", {"accessor": "demo:admin"})
    assert (unknown.status, unknown.json) == (404, {"error": "Token not found"})


async def test_stream_ends_when_token_is_revoked_or_expires(
    cluster: Cluster, admin: HttpClient
) -> None:
    token = await create_token(admin, roles=["user"])
    short_lived = await create_token(admin, roles=["user"], ttl_ms=3_000)

    async def expect_end(index: int, path: str, stream_token: str, opened: list[str]) -> None:
        async with open_stream(cluster, index, path, stream_token) as reader:
            opened.append(path)
            async with asyncio.timeout(10):  # Shorter than the keep-alive interval.
                assert (await reader.read()).endswith(b"event: end\ndata: {}\n\n")

    opened: list[str] = []
    streams = [(i, path) for i in (0, 1) for path in ("/watch?prefix=s/", "/events")]
    async with asyncio.TaskGroup() as tasks:
        for target in streams:
            tasks.create_task(expect_end(*target, token["token"], opened))
            tasks.create_task(expect_end(*target, short_lived["token"], []))

        async def all_open() -> bool:
            return len(opened) == len(streams)

        await until(all_open)
        await http_request(admin, "DELETE", "/tokens", {"accessor": token["accessor"]})


async def test_watch_resumes_at_either_node(cluster, admin) -> None:
    async with open_stream(cluster, 0, "/watch?prefix=r/", "token-user-ABC") as reader:
        await set_value(admin, "r/1", 1)
        ops = [{"op": "set", "key": f"r/{n}", "value": n} for n in (2, 3)]
        first_events = await reader.readuntil(b"}\n\n")
        _, last_id = [
            line[4:] for line in first_events.decode().splitlines() if line.startswith("id: ")
        ]
        await http_request(admin, "POST", "/txn", {"ops": [*ops, {"op": "delete", "key": "r/1"}]})
        txn_events = await reader.readuntil(b'"version":1}\n\n')
        assert txn_events.count(b"id: ") == 1, "only a record's last event has an ID"
        assert txn_events.index(b"id: ") > txn_events.index(b'"r/3"')
    for index in (0, 1):
        header = f"Last-Event-ID: {last_id}"
        async with open_stream(
            cluster, index, "/watch?prefix=r/", "token-user-ABC", header
        ) as reader:
            replayed = await reader.readuntil(b'"version":1}\n\n')
            assert replayed == txn_events
        for unknown_id in (last_id.replace("-", "0-"), last_id[:-4] + "beef", "x", "9" * 30):
            header = f"Last-Event-ID: {unknown_id}"
            path = "/watch?prefix=r/"
            async with open_stream(cluster, index, path, "token-user-ABC", header) as reader:
                assert await reader.readuntil(b"\n\n") == b"event: lost\ndata: {}\n\n"


async def test_token_is_accepted_only_in_authorization_header(cluster: Cluster) -> None:
    async with HttpClient.from_url(cluster.url(0)) as client:
        realm = 'Bearer realm="secure-store"'
        for value, challenge in {
            None: realm,
            "Basic dXNlcjpwYXNz": realm,
            "Bearer": realm,
            "Bearer ": realm,
            "token-admin-123": realm,
            "Bearer nonsense": realm + ', error="invalid_token"',
            "Bearer " + "x" * 600: realm + ', error="invalid_token"',
            "bearer token-user-ABC x": realm + ', error="invalid_token"',
        }.items():
            headers = {} if value is None else {"Authorization": value}
            reply = await http_get(client, "/get?key=a", **headers)
            assert (reply.status, reply.headers["www-authenticate"]) == (401, challenge), value
            assert reply.body == b'{"error":"Authorization token required or invalid"}'
        for path in (
            "/get?key=a&token=token-admin-123",
            "/get?key=a&ACCESS_TOKEN=x",
            "/list?authorization=token-admin-123",
        ):
            reply = await http_get(client, path, **ADMIN)
            assert reply.status == 400
            assert 'error="invalid_request"' in reply.headers["www-authenticate"]
        mixed_case_reply = await http_get(client, "/list", Authorization="bEaReR token-user-ABC")
        assert mixed_case_reply.status == 200, "the scheme is case-insensitive"


async def test_list_cursor_does_not_reveal_hidden_keys(cluster, admin) -> None:
    for n in range(25):
        ops = [{"op": "set", "key": f"concealed/{n:02}/{i:03}", "value": 0} for i in range(100)]
        assert (await http_request(admin, "POST", "/txn", {"ops": ops})).status == 200
    await set_value(admin, "concealed/zz", 0)
    await put_policy(admin, "narrow", {"pattern": "concealed/zz", "verbs": ["list"]})
    narrow = await create_token(admin, roles=["narrow"])
    for index in (0, 1):
        async with cluster.client(index, headers=bearer(narrow["token"])) as client:
            first_page = (await http_get(client, "/list?prefix=concealed/")).json
            assert first_page["keys"] == []
            assert "concealed" not in first_page["next"]
            other_index = 1 - index
            async with cluster.client(other_index, headers=bearer(narrow["token"])) as other_client:
                path = f"/list?prefix=concealed/&after={first_page['next']}"
                assert (await http_get(other_client, path)).json == {
                    "keys": ["concealed/zz"],
                    "next": None,
                }
    page = (await http_get(admin, "/list?prefix=concealed/00/&limit=100")).json
    assert (len(page["keys"]), page["next"]) == (100, None)


async def test_policy_listing_and_dry_run(cluster, admin) -> None:
    rules = [
        {"pattern": "p/*", "verbs": ["read"]},
        {"pattern": "p/+/x", "verbs": ["read"], "effect": "deny"},
    ]
    await put_policy(admin, "trial", *rules)
    listed = (await http_get(admin, "/policies")).json["roles"]
    assert {"admin", "user", "trial"} <= set(listed)
    for verb, key, allowed, pattern in (
        ("read", "p/a", True, "p/*"),
        ("read", "p/a/x", False, "p/+/x"),
        ("write", "p/a", False, None),
        ("read", "pp", False, None),
    ):
        decision = (await http_get(admin, f"/policies/trial/check?verb={verb}&key={key}")).json
        assert decision["allowed"] is allowed
        assert (decision["rule"] or {}).get("pattern") == pattern
    for path in (
        "trial/check?verb=fly&key=a",
        "trial/check?verb=read&key=a/../b",
        "Trial/check?verb=read&key=a",
    ):
        assert (await http_get(admin, f"/policies/{path}")).status == 400
    assert (await http_get(admin, "/policies/nobody/check?verb=read&key=a")).status == 404
    for rules in ([], [{"pattern": "*", "verbs": ["read"]}]):
        lockout_reply = await http_request(admin, "PUT", "/policies/admin", {"rules": rules})
        assert (lockout_reply.status, lockout_reply.json["error"]) == (
            409,
            "This would lock you out of the policies",
        )
    async with cluster.client(0, headers=USER) as user:
        for path in ("/policies", "/policies/trial/check?verb=read&key=a"):
            assert (await http_get(user, path)).status == 403

    # Policy changes are audited with the role's name.
    async def is_audited() -> bool:
        entries = (await http_get(admin, "/audit?limit=1000")).json["entries"]
        return any(
            entry["action"] == "put_policy" and entry["key"] == "policy trial" for entry in entries
        )

    await until(is_audited)


async def test_revocation_without_replica_is_marked_degraded(tmp_path: Path) -> None:
    pair = make_pair(tmp_path, "--replication=available")
    async with pair as cluster, cluster.client(0) as admin:
        token = await create_token(admin, roles=["user"])
        cluster.pause(1)
        revoked = await admin.request(
            "DELETE", "/tokens", body=json_body({"accessor": token["accessor"]}), timeout_s=20
        )
        assert isinstance(revoked, Reply)
        assert (revoked.status, revoked.headers["x-replication"]) == (200, "degraded")
        cluster.resume(1)
        async with cluster.client(1, headers=bearer(token["token"])) as replica:

            async def is_rejected() -> bool:
                return (await http_get(replica, "/list")).status == 401

            await until(is_rejected)
