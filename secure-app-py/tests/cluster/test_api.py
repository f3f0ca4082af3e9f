"""Tests of the HTTP API against one running pair: the primary (node 0) and its replica (node 1)."""

import asyncio
import json
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from store_support.cluster import http_get, http_request, json_body, running_pair, set_value
from testkit.cluster import Cluster, HttpClient, until

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running_pair(tmp_path_factory.mktemp("api")) as cluster:
        yield cluster


@pytest.fixture
async def admin(cluster: Cluster):
    async with cluster.client(0) as client:
        yield client


async def new_token(cluster: Cluster, admin: HttpClient, **fields: Any) -> tuple[HttpClient, str]:
    """Create a token, and return a client that uses it and the token's accessor (public ID)."""
    created = await http_request(admin, "POST", "/tokens", fields)
    assert created.status == 200, created.body
    client = cluster.client(0, headers={"Authorization": f"Bearer {created.json['token']}"})
    return client, created.json["accessor"]


async def test_json_values_round_trip(cluster: Cluster, admin: HttpClient) -> None:
    for value in (None, True, 0, -1.5, "", "ünï", [1, [2]], {"a": {"b": []}}, "x" * 100_000):
        assert (await set_value(admin, "any", value)).json["value"] == value
        for index in (0, 1):
            async with cluster.client(index) as client:
                assert (await http_get(client, "/get?key=any")).json == {
                    "key": "any",
                    "value": value,
                }
    too_long = await set_value(admin, "any", "x" * (1 << 20))
    assert (too_long.status, too_long.json["error"]) == (413, "Value too large")


@pytest.mark.parametrize("zero", [b"0", b"-0"])
async def test_number_text_is_preserved(cluster: Cluster, admin: HttpClient, zero: bytes) -> None:
    numbers = (zero, b"12345678901234567.89", b"18446744073709551615", b"7" * 40, b"1.0", b"1E+2")
    value = b'[%s,{"a":2.50}]' % b",".join(numbers)
    spaced = value.replace(b",", b" , ")
    result = await admin.request("POST", "/set", body=b'{"key":"n","value":%s}' % spaced)
    assert result.body == b'{"status":"ok","key":"n","value":%s}' % value
    await admin.request(
        "POST", "/txn", body=b'{"ops":[{"op":"set","key":"m","value":%s}]}' % spaced
    )
    for index in (0, 1):
        async with cluster.client(index) as client:
            for key in (b"n", b"m"):
                reply = await http_get(client, f"/get?key={key.decode()}")
                assert reply.body == b'{"key":"%s","value":%s}' % (key, value)
    for infinite in (b"1e400", b"9" * 400, b"NaN"):
        rejected = await admin.request("POST", "/set", body=b'{"key":"n","value":%s}' % infinite)
        assert rejected.status == 400


async def test_body_encodings_and_json_errors(admin: HttpClient) -> None:
    text = '{"key":"café","value":"é"}'
    for body in (text.encode("utf-8-sig"), text.encode("utf-16")):
        result = await admin.request("POST", "/set", body=body)
        assert (result.status, result.json["key"], result.json["value"]) == (200, "café", "é")
    invalid_bodies = {
        text.encode("latin-1"): "add charset=utf-8",
        b"": "empty",
        b"key=a&value=b": "invalid character (byte 0)",
        b'{"key":"a","value":1,5}': "byte",
        b"{key:a}": "object keys must be strings",
        rb'{"key":"a","value":"\ud800 and more"}': "(byte",
    }
    for body, expected_detail in invalid_bodies.items():
        reply = await admin.request("POST", "/set", body=body)
        assert (reply.status, reply.json["error"]) == (400, "Invalid JSON")
        assert expected_detail in reply.json["detail"], reply.json
        assert "near" not in reply.json, "errors must not quote the body"


async def test_duplicate_keys_in_policy_or_token_are_rejected(admin: HttpClient) -> None:
    deny = '{"pattern":"a","verbs":["read"],"effect":"deny","effect":"allow"}'
    for path, body, name in (
        ("/policies/twice", f'{{"rules":[{deny}]}}', "effect"),
        ("/policies/twice", '{"rules":[],"rules":[]}', "rules"),
    ):
        rejected = await admin.request("PUT", path, body=body.encode())
        assert (rejected.status, rejected.json["error"]) == (400, "Duplicate field")
        assert f"'{name}'" in rejected.json["detail"]
    assert (await http_get(admin, "/policies/twice")).status == 404
    roles = b'{"roles":["user"],"roles":["admin"]}'
    assert (await admin.request("POST", "/tokens", body=roles)).status == 400


async def test_duplicate_fields_are_rejected_outside_values(admin: HttpClient) -> None:
    for path, body in (
        ("/set", b'{"key":"a","key":"b","value":1}'),
        ("/set", rb'{"key":"a","\u006bey":"b","value":1}'),
        ("/txn", b'{"ops":[{"op":"set","key":"a","value":1,"value":2}]}'),
        ("/txn", b'{"ops":[{"op":"set","key":"a","value":1,"value":2},{"op":"delete","key":"b"}]}'),
        ("/delete", b'{"key":"a","key":"b"}'),
    ):
        rejected = await admin.request("POST", path, body=body)
        assert (rejected.status, rejected.json["error"]) == (400, "Duplicate field"), body
    nested_duplicates = b'{"ops":[{"op":"set","key":"own","value":{"key":1,"value":{"key":2}}}]}'
    assert (await admin.request("POST", "/txn", body=nested_duplicates)).status == 200


async def test_large_value_is_accepted_by_all_write_routes(admin: HttpClient) -> None:
    # The Terraform route accepts only documents that look like a state.
    large_value = {"version": 4, **{f"name{n}": [n] for n in range(5000)}}
    check = {"op": "check", "key": "many/1", "expected_version": 1}
    for method, path, body, key in (
        ("POST", "/set", {"key": "many/1", "value": large_value}, "many/1"),
        (
            "POST",
            "/txn",
            {"ops": [check, {"op": "set", "key": "many/2", "value": large_value}]},
            "many/2",
        ),
        ("POST", "/v1/secret/data/many/3", {"data": large_value}, "many/3"),
        ("PATCH", "/v1/secret/data/many/3", {"data": {"absent": None}}, "many/3"),
        ("POST", "/terraform/many", large_value, "terraform/many"),
    ):
        assert (await admin.request(method, path, body=json_body(body), timeout_s=60)).status == 200
        assert (await http_get(admin, f"/get?key={key}")).json["value"] == large_value
    names = await http_get(admin, "/v1/secret/subkeys/many/3")
    assert names.json["data"]["subkeys"] == dict.fromkeys(large_value)


async def test_list_page_ends_after_many_deleted_keys(admin: HttpClient) -> None:
    """A page scans a limited number of keys, so it can be empty and still have a cursor."""
    for batch in range(16):
        keys = [f"~gone/{batch}-{n}" for n in range(128)]
        for op in ({"op": "set", "value": 1}, {"op": "delete"}):
            result = await http_request(
                admin, "POST", "/txn", {"ops": [{**op, "key": k} for k in keys]}
            )
            assert result.status == 200
    await set_value(admin, "~gone/last", 1)
    first_page = (await http_get(admin, "/list?prefix=~gone/")).json
    second_page = (await http_get(admin, f"/list?prefix=~gone/&after={first_page['next']}")).json
    assert (first_page["keys"], second_page["keys"]) == ([], ["~gone/last"])


async def test_depth_limit_ignores_brackets_in_strings(admin: HttpClient) -> None:
    value: object = '"[[[\\'
    for n in range(63):
        value = ["\\", "]", "", value] if n % 2 else {'"}': value}
    assert (await set_value(admin, "deep", value)).status == 200
    assert (await set_value(admin, "deep", [value])).json["error"] == "JSON nested too deeply"


async def test_versions_deletes_and_history(admin: HttpClient) -> None:
    assert (await set_value(admin, "v", 1, expected_version=0)).headers["etag"] == '"1"'
    conflict = await set_value(admin, "v", 2, expected_version=0)
    assert (conflict.status, conflict.json["current_version"]) == (409, 1)
    await set_value(admin, "v", 2, expected_version=1)
    assert (await http_get(admin, "/get?key=v&version=1")).json["value"] == 1
    assert (await http_request(admin, "POST", "/delete", {"key": "v"})).json == {
        "status": "ok",
        "key": "v",
    }
    after_delete = await http_get(admin, "/get?key=v")
    assert (after_delete.status, after_delete.body) == (404, b'{"error":"Key not found"}')
    assert (await http_request(admin, "POST", "/delete", {"key": "v"})).status == 404
    assert (await http_request(admin, "POST", "/undelete", {"key": "v"})).status == 200
    assert (await http_get(admin, "/get?key=v")).json["value"] == 2
    assert (await http_request(admin, "POST", "/destroy", {"key": "v", "version": 1})).status == 200
    assert (await http_get(admin, "/get?key=v&version=1")).status == 404
    versions = (await http_get(admin, "/history?key=v")).json["versions"]
    assert [(v["version"], v["destroyed"], v["readable"]) for v in versions] == [
        (1, True, False),
        (2, False, True),
    ]
    assert (await http_request(admin, "POST", "/destroy", {"key": "v"})).status == 200
    assert (await http_get(admin, "/history?key=v")).status == 404


async def test_conditional_requests(admin: HttpClient) -> None:
    async def send(method: str, path: str, body: Any = None, **headers: str) -> tuple[int, str]:
        request_headers = {name.replace("_", "-"): value for name, value in headers.items()}
        reply = await http_request(admin, method, path, body, **request_headers)
        return reply.status, reply.headers.get("etag", "")

    body_fields = {"key": "etag", "value": 1}
    assert await send("POST", "/set", body_fields, If_None_Match="*") == (200, '"1"')
    assert (await send("POST", "/set", body_fields, If_None_Match="*"))[0] == 412
    assert await send("POST", "/set", body_fields, If_Match='"1"') == (200, '"2"')
    for tags in ('"1"', 'W/"2"', '"x"'):
        stale = await http_request(admin, "POST", "/set", body_fields, **{"If-Match": tags})
        assert (stale.status, stale.json["current_version"]) == (412, 2), tags
    for path in ("/delete", "/destroy", "/undelete"):
        assert (await send("POST", path, {"key": "etag"}, If_Match='"1"'))[0] == 412
    for tags in ('"2"', 'W/"2"', '"1", "2"', "*"):
        assert await send("GET", "/get?key=etag", If_None_Match=tags) == (304, '"2"'), tags
    assert await send("GET", "/get?key=etag", If_None_Match='"1"') == (200, '"2"')
    repeated_header = {"If_None_Match": '"1"', "if_none_match": '"2"'}
    assert (await send("POST", "/set", body_fields, **repeated_header))[0] == 412
    assert (await send("GET", "/get?key=etag", If_Match='"1"'))[0] == 412
    assert (await send("POST", "/set", body_fields, If_Match="2"))[0] == 400, (
        "an ETag must be quoted"
    )
    ops = {"ops": [{"op": "set", "key": "etag", "value": 2}]}
    assert (await send("POST", "/txn", ops, If_Match='"1"'))[0] == 400
    idempotent_headers = {"If_Match": '"2"', "Idempotency_Key": "conditional"}
    for _ in range(2):  # The retry gets the original response.
        assert await send("POST", "/set", body_fields, **idempotent_headers) == (200, '"3"')


async def test_expired_value_is_unreadable_on_both_nodes(cluster: Cluster, admin) -> None:
    await set_value(admin, "brief", 1, ttl_ms=600_000)
    assert (await http_get(admin, "/get?key=brief")).status == 200
    await set_value(admin, "brief", 2, ttl_ms=50)

    async def is_gone_on_replica() -> bool:
        async with cluster.client(1) as replica:
            return (await http_get(replica, "/get?key=brief")).status == 404

    await until(is_gone_on_replica)
    assert (await http_get(admin, "/get?key=brief")).status == 404


async def test_expired_value_is_destroyed_on_both_disks(
    cluster: Cluster, admin: HttpClient
) -> None:
    await set_value(admin, "kept", 1, ttl_ms=600_000)
    await set_value(admin, "over", "v1", ttl_ms=50)
    await set_value(admin, "over", "v2")

    def stored_versions(index: int) -> list[tuple[str, int]]:
        path = cluster.root / "data" / f"node{'AB'[index]}" / "store.db"
        with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as db:
            return db.execute(
                "SELECT key, version FROM vals WHERE key IN ('over', 'kept') ORDER BY key"
            ).fetchall()

    async def is_destroyed_on_both_nodes() -> bool:
        return all(stored_versions(index) == [("kept", 1), ("over", 2)] for index in (0, 1))

    await until(is_destroyed_on_both_nodes)
    for index in (0, 1):
        async with cluster.client(index) as client:
            versions = (await http_get(client, "/history?key=over")).json["versions"]
            assert [version["destroyed"] for version in versions] == [True, False]
            assert (await http_get(client, "/get?key=over")).json["value"] == "v2"
            assert (await http_get(client, "/get?key=over&version=1")).status == 404
            assert (await http_get(client, "/get?key=kept")).json["value"] == 1
    assert (await http_get(admin, "/metrics")).json["values_expired"] >= 1
    entries = (await http_get(admin, "/audit?limit=1000")).json["entries"]
    expiry_entries = [
        entry for entry in entries if entry["action"] == "expire" and "over" in entry["key"].split()
    ]
    assert [(entry["who"], entry["outcome"], entry["record"] > 0) for entry in expiry_entries] == [
        ("node:nodeA", "allowed", True)
    ]


async def test_transaction_is_atomic(cluster: Cluster, admin: HttpClient) -> None:
    ops = [{"op": "set", "key": "t/a", "value": 1}, {"op": "set", "key": "t/b", "value": 2}]
    result = await http_request(admin, "POST", "/txn", {"ops": ops})
    assert result.json == {"status": "ok", "versions": [1, 1]}
    ops = [{"op": "delete", "key": "t/a"}, {"op": "check", "key": "t/b", "expected_version": 7}]
    failed = await http_request(admin, "POST", "/txn", {"ops": ops})
    assert (failed.status, failed.json["index"]) == (409, 1)
    assert (await http_get(admin, "/get?key=t/a")).status == 200
    await http_request(
        admin,
        "PUT",
        "/policies/half",
        {
            "rules": [
                {"pattern": "t/a", "verbs": ["write"]},
                {"pattern": "t/*", "verbs": ["read"]},
            ]
        },
    )
    partial_client, _ = await new_token(cluster, admin, roles=["half"])
    async with partial_client:
        ops = [{"op": "set", "key": "t/a", "value": 9}, {"op": "set", "key": "t/b", "value": 9}]
        assert (await http_request(partial_client, "POST", "/txn", {"ops": ops})).status == 403
        assert (await http_get(partial_client, "/get?key=t/a")).json["value"] == 1
        assert (await http_request(partial_client, "POST", "/txn", {"ops": ops[:1]})).status == 200


async def test_list_is_filtered_by_permissions(cluster: Cluster, admin) -> None:
    for key in ("l/a", "l/b", "l/secret/x", "l/c"):
        await set_value(admin, key, 1)
    await http_request(
        admin,
        "PUT",
        "/policies/lister",
        {
            "rules": [
                {"pattern": "l/*", "verbs": ["list"]},
                {"pattern": "l/secret/*", "verbs": ["list"], "effect": "deny"},
            ]
        },
    )
    lister, _ = await new_token(cluster, admin, roles=["lister"])
    async with lister:
        assert (await http_get(lister, "/list?prefix=l/")).json == {
            "keys": ["l/a", "l/b", "l/c"],
            "next": None,
        }
        page = (await http_get(lister, "/list?prefix=l/&limit=2")).json
        assert page == {"keys": ["l/a", "l/b"], "next": "l/b"}
        rest = (await http_get(lister, "/list?prefix=l/&limit=2&after=l/b")).json
        assert rest["keys"] == ["l/c"]
        assert (await http_get(lister, "/get?key=l/a")).status == 403
    assert "l/secret/x" in (await http_get(admin, "/list?prefix=l/")).json["keys"]


async def test_token_paging_is_stable_under_revocation(admin: HttpClient) -> None:
    for _ in range(5):
        await http_request(admin, "POST", "/tokens", {"roles": ["user"], "name": "paged"})
    all_tokens = (await http_get(admin, "/tokens")).json["tokens"]
    assert (await http_get(admin, "/tokens?limit=1")).json["total"] == len(all_tokens)
    listed_accessors, after = [], ""
    while after is not None:
        page = (await http_get(admin, f"/tokens?limit=2&after={after}")).json
        assert len(page["tokens"]) <= 2
        listed_accessors += [token["accessor"] for token in page["tokens"]]
        for token in page["tokens"]:
            if token["name"] == "paged":
                await http_request(admin, "DELETE", "/tokens", {"accessor": token["accessor"]})
        after = page["next"]
    assert listed_accessors == sorted(token["accessor"] for token in all_tokens)
    assert (await http_get(admin, "/tokens?limit=0")).json["field"] == "limit"


async def test_token_revocation_cascades_and_uses_are_counted(
    cluster: Cluster, admin: HttpClient
) -> None:
    parent, accessor = await new_token(cluster, admin, roles=["admin"])
    child, _ = await new_token(cluster, parent, roles=["user"])
    listed = (await http_get(admin, "/tokens")).json["tokens"]
    assert {t["accessor"]: t for t in listed}[accessor]["roles"] == ["admin"]
    assert "token" not in listed[0]
    async with parent, child:
        assert (await http_get(child, "/list")).status == 200
        revoked = await http_request(admin, "DELETE", "/tokens", {"accessor": accessor})
        assert revoked.status == 200
        revoked_reply = await http_get(parent, "/list")
        assert revoked_reply.status == 401
        for index in (0, 1):
            async with cluster.client(
                index, headers={"Authorization": "Bearer never"}
            ) as unknown_client:
                assert (await http_get(unknown_client, "/list")).body == revoked_reply.body
        assert (await http_get(child, "/list")).status == 401
        assert (await http_get(child, "/get?key=a")).status == 401  # This uses the token cache.
    assert (await http_request(admin, "DELETE", "/tokens", {"accessor": accessor})).status == 404
    limited_client, _ = await new_token(cluster, admin, roles=["user"], uses=2)
    async with limited_client:
        statuses = [(await http_get(limited_client, "/list")).status for _ in range(3)]
    assert statuses == [200, 200, 401]


async def test_idempotency_key_deduplicates_writes(admin: HttpClient) -> None:
    body = {"key": "idem", "value": 1}
    first = await http_request(admin, "POST", "/set", body, **{"Idempotency-Key": "k1"})
    retry = await http_request(admin, "POST", "/set", body, **{"Idempotency-Key": "k1"})
    assert (retry.status, retry.body, retry.headers["etag"]) == (200, first.body, '"1"')
    assert retry.headers["idempotent-replay"] == "true"
    different_body_reply = await http_request(
        admin, "POST", "/set", {"key": "idem", "value": 2}, **{"Idempotency-Key": "k1"}
    )
    assert different_body_reply.status == 422
    assert len((await http_get(admin, "/history?key=idem")).json["versions"]) == 1


async def test_watch_is_filtered_and_ends_on_revocation(
    cluster: Cluster, admin: HttpClient
) -> None:
    await http_request(
        admin,
        "PUT",
        "/policies/watcher",
        {
            "rules": [
                {"pattern": "w/*", "verbs": ["read"]},
                {"pattern": "w/no", "verbs": ["read"], "effect": "deny"},
            ]
        },
    )
    created = (await http_request(admin, "POST", "/tokens", {"roles": ["watcher"]})).json
    host, port = cluster.views[0].bind().split(":")
    reader, writer = await asyncio.open_connection(host, int(port), ssl=cluster.tls)
    writer.write(
        f"GET /watch?prefix=w/ HTTP/1.1\r\nHost: localhost\r\n"
        f"Authorization: Bearer {created['token']}\r\n\r\n".encode()
    )
    async with asyncio.timeout(20):
        head = await reader.readuntil(b": connected")
        assert b"text/event-stream" in head
        assert b"Strict-Transport-Security" in head
        await set_value(admin, "w/no", 1)
        await set_value(admin, "other", 1)
        await set_value(admin, "w/yes", [1])
        first_event = await reader.readuntil(b"}\n\n")
        assert b'data: {"key":"w/yes","version":1,"value":[1]}' in first_event
        await http_request(admin, "DELETE", "/tokens", {"accessor": created["accessor"]})
        await set_value(admin, "w/yes", "after the revocation")
        remaining_events = await reader.read()
        assert b"after the revocation" not in remaining_events
        assert b"event: end" in remaining_events
    writer.close()


async def test_policies_are_validated_and_replicated(cluster, admin) -> None:
    invalid_rule_sets: list[list[dict[str, Any]]] = [
        [{"pattern": "a*", "verbs": ["read"]}],
        [{"pattern": "a", "verbs": ["fly"]}],
        [{"pattern": "a/../b", "verbs": ["read"]}],
        [{"pattern": "a", "verbs": []}],
    ]
    for rules in invalid_rule_sets:
        assert (await http_request(admin, "PUT", "/policies/x", {"rules": rules})).status == 400
    assert (await http_request(admin, "PUT", "/policies/Root", {"rules": []})).status == 400
    assert (await http_get(admin, "/policies/none")).status == 404
    await set_value(admin, "p/a", 1)
    rules = [{"pattern": "p/*", "verbs": ["read"]}]
    await http_request(admin, "PUT", "/policies/both", {"rules": rules})
    created = (await http_request(admin, "POST", "/tokens", {"roles": ["both"]})).json
    for index in (0, 1):
        async with cluster.client(
            index, headers={"Authorization": f"Bearer {created['token']}"}
        ) as client:
            assert (await http_get(client, "/get?key=p/a")).status == 200
            assert (await http_get(client, "/get?key=q")).status == 403
            assert (await http_get(client, "/audit")).status == 403


async def test_audit_entry_identifies_request_without_value(admin: HttpClient) -> None:
    await http_request(
        admin, "POST", "/set", {"key": "aud", "value": "v4lue"}, **{"X-Request-Id": "my-req"}
    )
    entries: list[dict] = []
    after = 0
    while page := (await http_get(admin, f"/audit?after={after}&limit=1000")).json["entries"]:
        entries += page
        after = page[-1]["seq"]
        if any(e["request_id"] == "my-req" for e in page):
            break
    (entry,) = [e for e in entries if e["request_id"] == "my-req"]
    assert (entry["who"], entry["action"], entry["key"], entry["status"], entry["outcome"]) == (
        "demo:admin",
        "set_value",
        "aud",
        200,
        "allowed",
    )
    assert "v4lue" not in json.dumps(entries)


async def test_values_stay_readable_after_key_rotation(admin: HttpClient) -> None:
    await set_value(admin, "rot", "old")
    before = (await http_get(admin, "/status")).json["data_key"]
    assert (await http_request(admin, "POST", "/admin/rotate", {})).json["data_key"] == before + 1
    await set_value(admin, "rot2", "new")
    assert (await http_get(admin, "/get?key=rot")).json["value"] == "old"
    assert (await http_get(admin, "/get?key=rot2")).json["value"] == "new"
