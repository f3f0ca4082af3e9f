"""Tests that access control rejects requests without changing or revealing anything."""

import asyncio
import base64
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import product
from typing import Any

import pytest

from secure_store.api.credentials import approle_registry
from secure_store.api.credentials.token_lifecycle import MAX_CEILINGS
from secure_store.api.routes import ROUTES
from secure_store.api.schemas import MAX_ROLES
from secure_store.core.access.limiter import MAX_INVALID
from secure_store.transport.link import PEER_PATH
from secure_store.transport.witness_link import WITNESS_PATH
from secure_store.vault.fields import MAX_TOKEN_METADATA_BYTES
from secure_store.vault.routes import ROUTES as VAULT_ROUTES
from secure_store.vendor.nodekit.peers.handshake import UPGRADE
from store_support.jwt_issuer import ROLE, signer
from store_support.simulated_issuer import enable_mount, log_in
from store_support.simulated_pair import ADMIN_TOKEN, Reply, SimulatedPair, simulated

pytestmark = pytest.mark.sim

HOUR_MS = 3_600_000
VAULT_TOKEN = "/v1/auth/token"
VAULT_ROLE = "/v1/auth/approle/role/ci"
VAULT_LOGIN = "/v1/auth/approle/login"
JWT_MOUNT = "/v1/sys/auth/jwt"
JWT_CONFIG = "/v1/auth/jwt/config"
JWT_ROLE = "/v1/auth/jwt/role/ci"
STATE_PATHS = (
    "/tokens",
    "/policies",
    "/approles",
    "/approles/ci",
    "/approles/ci/secret-ids",
    "/list",
    "/history?key=db",
    "/v1/sys/mounts",
    "/v1/sys/auth",
    "/v1/auth/jwt/role",
    JWT_CONFIG,
    JWT_ROLE,
)


async def post(pair: SimulatedPair, path: str, body: object, token: str = ADMIN_TOKEN) -> Reply:
    return await pair.request(pair.a, "POST", path, body, token=token)


async def create_token(pair: SimulatedPair, role: str, **settings: object) -> Any:
    reply = await post(pair, "/tokens", {"roles": [role], **settings})
    assert reply.status == 200
    return reply.json


async def create_approle(
    pair: SimulatedPair, name: str = "ci", **settings: object
) -> dict[str, str]:
    """Create an AppRole with one secret ID, and return the body of a login."""
    await pair.request(pair.a, "PUT", f"/approles/{name}", {"roles": ["user"], **settings})
    secret_id = (await post(pair, f"/approles/{name}/secret-ids", {})).json
    return {field: secret_id[field] for field in ("role_id", "secret_id")}


@asynccontextmanager
async def expect_no_change(pair: SimulatedPair) -> AsyncIterator[None]:
    """Check that an administrator sees the same state before and after the block."""

    async def read_state() -> list[object]:
        replies = [await pair.get(pair.a, path) for path in STATE_PATHS]
        assert {reply.status for reply in replies} <= {200, 404}
        return [{**reply.json, "request_id": None} for reply in replies]

    state = await read_state()
    yield
    assert await read_state() == state


@simulated()
async def test_every_private_route_requires_a_token(pair: SimulatedPair) -> None:
    async with expect_no_change(pair):
        for route in (*ROUTES, *VAULT_ROUTES):
            if route.permission is not None:
                path = re.sub(r"\{.*?\}", "ci", route.path)
                reply = await pair.request(pair.a, route.method, path, token="")
                assert reply.status == (403 if path.startswith("/v1/") else 401), route


@simulated()
async def test_token_without_permissions_gets_the_same_denial_everywhere(
    pair: SimulatedPair,
) -> None:
    await pair.set(pair.a, "db", {"password": "hunter2"})
    secret_id = {"secret_id": (await create_approle(pair))["secret_id"]}
    other = await create_token(pair, "user", ttl_ms=HOUR_MS, renewable=True)
    token = (await create_token(pair, "undefined"))["token"]
    await enable_mount(pair)
    assert (await log_in(pair)).status == 200
    token_actions = "lookup", "renew", "revoke"
    requests = [
        ("GET", "/audit?node=b", None),
        ("GET", "/audit/anchors", None),
        ("GET", "/policies/user/check?verb=read&key=db", None),
        ("GET", "/approles/ci", None),
        ("GET", "/approles/missing", None),
        ("GET", "/approles/ci/secret-ids", None),
        ("DELETE", "/approles/ci", None),
        ("DELETE", "/approles/ci/secret-ids", {"accessor": "missing"}),
        ("POST", "/admin/rotate", {}),
        ("POST", "/admin/promote", {}),
        ("GET", f"{VAULT_TOKEN}/accessors", None),
        *(("POST", f"{VAULT_TOKEN}/{action}", other) for action in token_actions),
        *(("POST", f"{VAULT_TOKEN}/{action}-accessor", other) for action in token_actions),
        ("POST", f"{VAULT_TOKEN}/lookup", {"token": "missing"}),
        *((method, VAULT_ROLE, None) for method in ("GET", "POST", "DELETE")),
        *((method, f"{VAULT_ROLE}/secret-id", None) for method in ("GET", "POST")),
        ("GET", f"{VAULT_ROLE}/role-id", None),
        ("POST", f"{VAULT_ROLE}/role-id", {"role_id": "new"}),
        ("POST", f"{VAULT_ROLE}/custom-secret-id", {"secret_id": "x" * 16}),
        ("POST", f"{VAULT_ROLE}/secret-id/lookup", secret_id),
        ("POST", f"{VAULT_ROLE}/secret-id/destroy", secret_id),
        ("POST", "/v1/sys/auth/approle", {"type": "approle"}),
        ("DELETE", "/v1/sys/auth/approle", None),
        ("POST", "/v1/sys/auth/new", {"type": "jwt"}),
        ("POST", f"{JWT_MOUNT}/tune", {"description": "new"}),
        ("POST", "/v1/sys/mounts/auth/jwt/tune", {"description": "new"}),
        ("DELETE", JWT_MOUNT, None),
        ("DELETE", "/tokens", {"accessor": "jwt:jwt/ci"}),
        *product(("GET", "POST"), (JWT_CONFIG, "/v1/auth/missing/config"), [None]),
        *product(("GET", "POST", "DELETE"), (JWT_ROLE, "/v1/auth/missing/role/ci"), [None]),
        ("POST", "/v1/sys/mounts/team", {"type": "kv-v2"}),
        ("DELETE", "/v1/sys/mounts/team", None),
        ("POST", "/v1/secret/config", {}),
        *(("GET", f"/v1/secret/{kind}/db", None) for kind in ("data", "metadata", "subkeys")),
        *(("DELETE", f"/v1/secret/{kind}/db", None) for kind in ("data", "metadata")),
        ("POST", "/v1/secret/metadata/db", {}),
        *(
            ("POST", f"/v1/secret/{action}/db", {"versions": [1]})
            for action in ("delete", "undelete", "destroy")
        ),
    ]
    native_denial = await pair.request(pair.a, "GET", "/get?key=missing", token=token)
    vault_denial = await pair.request(pair.a, "GET", "/v1/secret/data/missing", token=token)
    async with expect_no_change(pair):
        for method, path, body in requests:
            reply = await pair.request(pair.a, method, path, body, token=token)
            denial = vault_denial if path.startswith("/v1/") else native_denial
            assert (reply.status, reply.json) == (403, denial.json), (method, path)
    for path in ("/approles", "/v1/auth/approle/role", "/v1/auth/jwt/role"):
        assert "'ci'" in str((await pair.get(pair.a, path)).json)
        assert "'ci'" not in str((await pair.request(pair.a, "GET", path, token=token)).json)
    paths = ["secret/data/db", "secret/metadata/", "sys/mounts", "missing"]
    reply = await post(pair, "/v1/sys/capabilities-self", {"paths": paths}, token)
    assert reply.json["data"] == {path: ["deny"] for path in paths}


@simulated()
async def test_invalid_or_unenforceable_settings_create_no_credential(pair: SimulatedPair) -> None:
    credentials = await create_approle(pair, secret_id_uses=2)
    other = await create_approle(pair, "other")
    bodies_by_path: dict[str, list[dict[str, object]]] = {
        "/tokens": [{"roles": ["user"], "name": "a\nb"}, {"roles": ["user"], "renewable": True}],
        f"{VAULT_TOKEN}/create": [
            {"id": "chosen"},
            {"type": "unknown"},
            {"num_uses": -1},
            {"policies": [f"role{number}" for number in range(MAX_ROLES + 1)]},
            {"meta": {"note": "x" * MAX_TOKEN_METADATA_BYTES}},
        ],
        f"{VAULT_TOKEN}/revoke": [{}, {"token": ADMIN_TOKEN}],
        f"{VAULT_TOKEN}/revoke-accessor": [{}],
        f"{VAULT_TOKEN}/revoke-self": [{}],
        VAULT_ROLE: [
            {"secret_id_bound_cidrs": "10.0.0.0/8"},
            {"local_secret_ids": True},
            {"token_explicit_max_ttl": "1h"},
            {"token_type": "unknown"},
            {"token_ttl": "2h", "token_max_ttl": "1h"},
        ],
        f"{VAULT_ROLE}/role-id": [{}, {"role_id": "a\nb"}, {"role_id": other["role_id"]}],
        f"{VAULT_ROLE}/secret-id": [{"cidr_list": "10.0.0.0/8"}, {"num_uses": 3}],
        f"{VAULT_ROLE}/custom-secret-id": [
            {},
            {"secret_id": "x" * 15},
            {"secret_id": credentials["secret_id"]},  # This would reset its remaining uses.
        ],
        f"{VAULT_ROLE}/secret-id/destroy": [{}],
        VAULT_LOGIN: [{field: value} for field, value in credentials.items()],
        "/v1/sys/auth/approle/tune": [{"max_lease_ttl": "1h"}],
        "/v1/sys/auth/other": [{"type": "approle"}, {"type": "userpass"}],
    }
    async with expect_no_change(pair):
        for path, bodies in bodies_by_path.items():
            for body in bodies:
                assert (await post(pair, path, body)).status == 400, (path, body)
        for headers in ({"X-Vault-Wrap-TTL": "60"}, {"X-Vault-Namespace": "team"}):
            reply = await pair.request(pair.a, "POST", VAULT_LOGIN, credentials, headers)
            assert reply.status == 400
        for name in ("token", "approle"):
            assert (await pair.request(pair.a, "DELETE", f"/v1/sys/auth/{name}")).status == 400
        assert (await post(pair, f"{VAULT_TOKEN}/create-orphan", {})).status == 404


@simulated()
async def test_token_cannot_delegate_beyond_its_limits(pair: SimulatedPair) -> None:
    rule = {"pattern": "tokens", "verbs": ["admin"], "effect": "deny"}
    await pair.request(pair.a, "PUT", "/policies/childless", {"rules": [rule]})
    childless, user = await create_token(pair, "childless"), await create_token(pair, "user")
    limited, admin = await create_token(pair, "admin", uses=5), await create_token(pair, "admin")
    path, descendant = f"{VAULT_TOKEN}/create", ADMIN_TOKEN
    for depth in range(MAX_CEILINGS):
        reply = await post(pair, path, {"policies": f"role{depth}"}, descendant)
        descendant = reply.json["auth"]["client_token"]
    assert (await post(pair, path, {}, limited["token"])).status == 403
    async with expect_no_change(pair):
        assert (await post(pair, path, {}, descendant)).status == 403
        assert (await post(pair, path, {}, childless["token"])).status == 403
        assert (await post(pair, path, {"policies": "admin"}, user["token"])).status == 400
        reply = await post(pair, "/tokens/adopt", {"accessor": "file:ops"}, admin["token"])
        assert reply.status == 403


@simulated(is_started=False)
async def test_static_token_cannot_adopt_a_token_with_more_permissions(pair: SimulatedPair) -> None:
    for node in pair.nodes:
        pair.write_tokens(node, {"ana": "issuer"})
    await pair.start()
    rule = {"pattern": "tokens", "verbs": ["admin"]}
    await pair.request(pair.a, "PUT", "/policies/issuer", {"rules": [rule]})
    body = {"accessor": "file:ops"}
    await create_token(pair, "issuer")
    assert (await post(pair, "/tokens/adopt", body, "ana")).json["tokens"] == 1
    await create_token(pair, "admin")
    async with expect_no_change(pair):
        assert (await post(pair, "/tokens/adopt", body, "ana")).status == 403


@pytest.mark.full
@pytest.mark.parametrize("path", [JWT_CONFIG, JWT_ROLE])
@simulated()
async def test_writing_or_adopting_a_jwt_entry_needs_its_key_and_its_permissions(
    pair: SimulatedPair, path: str
) -> None:
    async def write_and_adopt(*rules: object) -> list[int]:
        await pair.request(pair.a, "PUT", "/policies/heir", {"rules": [tokens_rule, *rules]})
        adoption = await post(pair, "/tokens/adopt", {"accessor": "file:lead"}, "ana")
        return [(await post(pair, path, body, "ana")).status, adoption.status]

    pair.write_tokens(pair.a, {"lead": "admin", "ana": "heir"})
    pair.a.send_sighup()
    await enable_mount(pair)
    body = ROLE if path == JWT_ROLE else {"jwt_validation_pubkeys": signer().pem}
    assert (await post(pair, path, body, "lead")).status == 204
    tokens_rule = {"pattern": "tokens", "verbs": ["admin"]}
    entry_rule = {"pattern": path.removeprefix("/v1/"), "verbs": ["admin"]}
    user_rule = {"pattern": "*", "verbs": ["read", "list"]}
    assert await write_and_adopt(user_rule) == [403, 403]
    assert await write_and_adopt(entry_rule) == [400, 403]
    assert await write_and_adopt(entry_rule, user_rule) == [204, 200]


@simulated(is_started=False)
async def test_expired_revoked_or_fixed_token_cannot_be_renewed(pair: SimulatedPair) -> None:
    clocks = pair.freeze_cluster_time()
    await pair.start()
    expired = await create_token(pair, "user", ttl_ms=HOUR_MS, renewable=True)
    revoked = await create_token(pair, "user", ttl_ms=2 * HOUR_MS, renewable=True)
    fixed = await create_token(pair, "user", ttl_ms=2 * HOUR_MS)
    assert (await post(pair, f"{VAULT_TOKEN}/revoke-accessor", revoked)).status == 204
    async with expect_no_change(pair):
        for path in ("/tokens/self/renew", f"{VAULT_TOKEN}/renew-self"):
            assert (await post(pair, path, {}, fixed["token"])).status == 400
    clocks.elapsed_ms += HOUR_MS
    statuses = {"lookup": 403, "lookup-accessor": 400, "renew": 400, "renew-accessor": 400}
    for token in (expired, revoked):
        for action, status in statuses.items():
            assert (await post(pair, f"{VAULT_TOKEN}/{action}", token)).status == status, action
        assert (await post(pair, f"{VAULT_TOKEN}/renew-self", {}, token["token"])).status == 403
    accessors = await pair.get(pair.a, f"{VAULT_TOKEN}/accessors")
    assert accessors.json["data"]["keys"] == [fixed["accessor"]]


@simulated()
async def test_token_cannot_outlive_a_revocation_that_is_in_flight(pair: SimulatedPair) -> None:
    token = (await create_token(pair, "user", ttl_ms=HOUR_MS, renewable=True))["token"]
    pair.partition(pair.a, pair.b)
    requests = []
    for method, path in (
        ("DELETE", "/tokens/self"),
        ("POST", "/tokens/self/children"),
        ("POST", "/tokens/self/renew"),
    ):
        requests.append(asyncio.create_task(pair.request(pair.a, method, path, token=token)))
        await asyncio.sleep(0.02)
    assert not requests[0].done()
    pair.loop.net.heal()
    assert [reply.status for reply in await asyncio.gather(*requests)] == [200, 401, 401]
    assert (await pair.get(pair.a, "/tokens")).json["tokens"] == []


@simulated()
async def test_login_fails_behind_the_removal_of_its_credentials(pair: SimulatedPair) -> None:
    for method, path in (
        ("POST", f"{VAULT_ROLE}/secret-id/destroy"),
        ("POST", f"{VAULT_ROLE}/role-id"),
        ("DELETE", VAULT_ROLE),
    ):
        credentials = await create_approle(pair)
        pair.partition(pair.a, pair.b)
        body = {**credentials, "role_id": "new"}
        removal = asyncio.create_task(pair.request(pair.a, method, path, body))
        await asyncio.sleep(0.02)
        login = asyncio.create_task(post(pair, "/login", credentials, ""))
        await asyncio.sleep(0.02)
        assert not removal.done()
        pair.loop.net.heal()
        assert ((await removal).status, (await login).status) == (204, 401), path
    assert (await pair.get(pair.a, "/tokens")).json["tokens"] == []


@pytest.mark.parametrize("path", [JWT_ROLE, JWT_MOUNT])
@simulated()
async def test_no_jwt_login_survives_a_concurrent_deletion(pair: SimulatedPair, path: str) -> None:
    await enable_mount(pair)
    pair.partition(pair.a, pair.b)
    requests = []
    for request in (log_in(pair), pair.request(pair.a, "DELETE", path), log_in(pair)):
        requests.append(asyncio.create_task(request))
        await asyncio.sleep(0.02)
    assert not any(request.done() for request in requests)
    pair.loop.net.heal()
    assert [reply.status for reply in await asyncio.gather(*requests)] == [200, 204, 400]
    for node in pair.nodes:
        assert (await pair.get(node, "/tokens")).json["tokens"] == []


@simulated()
async def test_jwt_login_fails_behind_a_change_that_excludes_it(pair: SimulatedPair) -> None:
    for mount, endpoint, body in (
        ("first", "config", {"jwt_validation_pubkeys": signer("second").pem}),
        ("second", "role/ci", {"bound_subject": "other"}),
    ):
        await enable_mount(pair, mount)
        pair.partition(pair.a, pair.b)
        requests = []
        for request in (
            post(pair, f"/v1/auth/{mount}/{endpoint}", body),
            log_in(pair, mount=mount),
        ):
            requests.append(asyncio.create_task(request))
            await asyncio.sleep(0.02)
        assert not requests[0].done()
        pair.loop.net.heal()
        assert [reply.status for reply in await asyncio.gather(*requests)] == [204, 401], endpoint


@simulated()
async def test_secret_id_cannot_be_reached_through_another_approle(pair: SimulatedPair) -> None:
    await create_approle(pair)
    credentials = await create_approle(pair, "other", secret_id_uses=1)
    [row] = (await pair.get(pair.a, "/approles/other/secret-ids")).json["secret_ids"]
    for action in ("lookup", "destroy"):
        assert (await post(pair, f"{VAULT_ROLE}/secret-id/{action}", credentials)).status == 204
        body = {"secret_id_accessor": row["accessor"]}
        assert (await post(pair, f"{VAULT_ROLE}/secret-id-accessor/{action}", body)).status == 404
    for name in ("ci", "missing"):
        path, body = f"/approles/{name}/secret-ids", {"accessor": row["accessor"]}
        assert (await pair.request(pair.a, "DELETE", path, body)).status == 404
    assert (await post(pair, VAULT_LOGIN, credentials, "")).status == 200


@simulated(is_started=False)
async def test_only_expired_secret_ids_make_room_at_the_limit(
    pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(approle_registry, "MAX_SECRET_IDS", 2)
    clocks = pair.freeze_cluster_time()
    await pair.start()
    credentials, path = await create_approle(pair), "/approles/ci/secret-ids"
    assert (await post(pair, path, {"ttl_ms": HOUR_MS})).status == 200
    async with expect_no_change(pair):
        assert (await post(pair, path, {})).status == 507
    clocks.elapsed_ms += HOUR_MS
    assert [(await post(pair, path, {})).status for _ in range(2)] == [200, 507]
    assert (await post(pair, "/login", credentials, "")).status == 200


@simulated()
async def test_client_that_tries_many_role_ids_is_throttled(pair: SimulatedPair) -> None:
    credentials = await create_approle(pair)
    statuses = [
        (await post(pair, "/login", {**credentials, "role_id": str(number)}, "")).status
        for number in range(MAX_INVALID + 1)
    ]
    assert statuses == [401] * MAX_INVALID + [429]
    assert (await post(pair, "/login", credentials, "")).status == 200
    assert credentials["secret_id"] not in str(pair.audit_entries(pair.a))


@simulated()
async def test_terraform_needs_a_token_as_its_password(pair: SimulatedPair) -> None:
    for credentials, status in (
        (base64.b64encode(b"any:ops").decode(), 404),  # The state does not exist.
        (base64.b64encode(b"ops").decode(), 401),
        (base64.b64encode(b"\xff:ops").decode(), 401),
        ("any:ops", 401),
    ):
        reply = await pair.get(pair.a, "/terraform/app", {"Authorization": f"Basic {credentials}"})
        assert reply.status == status, credentials


@simulated(has_witness=True)
async def test_admin_token_does_not_replace_a_peer_certificate(pair: SimulatedPair) -> None:
    headers = {"Connection": "Upgrade", "Upgrade": UPGRADE}
    for host, path in ((pair.b, PEER_PATH), (pair.witness, WITNESS_PATH)):
        assert (await pair.get(host, path, headers)).status == 403
    assert await pair.find_ready_primary() is pair.a


@simulated()
async def test_revocation_that_a_restart_left_undecided_is_honored(pair: SimulatedPair) -> None:
    revoked, valid = [(await create_token(pair, "user"))["token"] for _ in range(2)]
    await asyncio.sleep(5)  # The tables contain the tokens by now.
    assert (await pair.request(pair.a, "DELETE", "/tokens/self", token=revoked)).status == 200
    pair.b.pause()
    pair.a.kill()
    pair.a.start()
    await pair.until_listening(pair.a)
    assert (await pair.request(pair.a, "GET", "/whoami", token=valid)).status == 200
    assert (await pair.request(pair.a, "GET", "/whoami", token=revoked)).status == 401
    pair.b.resume()


@simulated()
async def test_renewal_by_an_admin_fails_behind_a_revocation(pair: SimulatedPair) -> None:
    token = await create_token(pair, "user", ttl_ms=HOUR_MS, renewable=True)
    pair.partition(pair.a, pair.b)
    requests = []
    for action in ("revoke", "renew"):
        requests.append(asyncio.create_task(post(pair, f"{VAULT_TOKEN}/{action}-accessor", token)))
        await asyncio.sleep(0.02)
    pair.loop.net.heal()
    assert [reply.status for reply in await asyncio.gather(*requests)] == [204, 403]
    assert (await pair.get(pair.a, "/tokens")).json["tokens"] == []


@simulated()
async def test_hidden_mount_looks_as_if_it_were_not_enabled(pair: SimulatedPair) -> None:
    async def read_mounts(token: str) -> list[object]:
        paths = ("mounts/hr/pay", "mounts/hr/pay/tune", "internal/ui/mounts/hr/pay/x")
        replies = [await pair.request(pair.a, "GET", f"/v1/sys/{p}", token=token) for p in paths]
        return [reply.json["data"] for reply in replies]

    pair.write_tokens(pair.a, {"nobody": "none", "reader": "user", "manager": "mounts"})
    pair.a.send_sighup()
    async with pair.client() as store:
        await store.put_policy("mounts", [{"pattern": "admin", "verbs": ["admin"]}])
    before = await read_mounts("nobody")
    for mount in ("hr/pay", "hr/data/x"):
        body = {"type": "kv-v2", "description": "Salaries"}
        assert (await post(pair, f"/v1/sys/mounts/{mount}", body, "ops")).status == 204
    assert await read_mounts("nobody") == before
    for token in ("reader", "manager"):
        assert str(await read_mounts(token)).count("Salaries") == 3
    reply = await pair.request(pair.a, "GET", "/v1/sys/mounts/hr/data/x", token="nobody")
    assert (reply.json["path"], "Salaries" in str(reply.json)) == ("hr/data/x/", False)


@simulated()
async def test_empty_segment_is_not_reported_as_a_missing_secret(pair: SimulatedPair) -> None:
    for path in ("/secret/data/k", "secret//data/k", "a//b/data/k", "secret/data//k", "/sys/auth"):
        assert (await pair.get(pair.a, f"/v1/{path}")).status == 400, path
    assert (await pair.get(pair.a, "/v1/sys/unknown/")).status == 404


@simulated()
async def test_openapi_describes_the_fields_of_errors(pair: SimulatedPair) -> None:
    schemas = (await pair.get(pair.a, "/openapi.json")).json["components"]["schemas"]
    conflict = {"op": "set", "key": "k", "value": 1, "expected_version": 7}
    replies = [
        await pair.request(pair.a, "POST", "/txn", {"ops": [conflict]}),
        await pair.set(pair.a, "", 1),
    ]
    await pair.stop(pair.a)
    replies += [await pair.set(pair.b, "k", 1, {"X-Forward": each}) for each in ("true", "false")]
    assert [reply.status for reply in replies] == [409, 400, 503, 421]
    for reply in replies:
        assert reply.json.keys() <= schemas["Refusal"]["properties"].keys()
    assert schemas["Refusal"]["required"] == ["error"]
