"""The secure store's rows for tokens, policies and logins, including those of Vault's API."""

import base64
import json
import time
from typing import Any, Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from testkit.bench.wide.case import Case, for_each
from testkit.bench.wide.table import LINEAR, Row, constant, linear

HOUR_S: Final = 3600
RULES: Final = linear(10)  # A role can have 256 rules.
SECRET_IDS: Final = 40  # An AppRole can have 1,000, and the measured calls add some.
JWT_ROLE: Final = {
    "role_type": "jwt",
    "user_claim": "sub",
    "bound_subject": "job",
    "bound_audiences": "store",
    "token_policies": "user",
}


def list_rules(folders: list[str]) -> list[dict[str, Any]]:
    return [{"pattern": f"{folder}/*", "verbs": ["read", "list"]} for folder in folders]


def put_policy(x: Case) -> Any:
    return x.admin.put_policy(x.name, list_rules(x.names))


def create_token(x: Case, role: str = "user") -> Any:
    return x.admin.create_token(role, ttl=HOUR_S, renewable=True)


async def use_new_token(x: Case, role: str = "user") -> Any:
    """Make the measured call with a new token, and thus with a new client."""
    token = await create_token(x, role)
    x.token = token.token
    x.client = await x.session.open_client(x.interface, x.cleanups, x.token)
    return token


async def use_new_client(x: Case) -> None:
    """Make the measured call with a new client, because a login replaces the client's token."""
    x.client = await x.session.open_client(x.interface, x.cleanups)


async def create_family(x: Case) -> Any:
    """Create a token with `count` children."""
    token = await create_token(x)
    parent = await x.session.open_client("asyncio", x.cleanups, token.token)
    await for_each(x.names, lambda _: parent.create_child_token())
    return token


async def create_secret_ids(x: Case) -> Any:
    """Create an AppRole with `count` secret IDs, and return one of those."""
    await x.admin.put_approle(x.name, "user")
    return (await for_each(x.names, lambda _: x.admin.create_secret_id(x.name)))[0]


async def create_jwt(x: Case) -> str:
    """Create a JWT mount with a fixed key and a role, and return a JWT that they accept."""
    key = Ed25519PrivateKey.generate()
    pem = key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
    await x.http("POST /v1/sys/auth/{mount}", mount=x.name, type="jwt")
    config = {"jwt_validation_pubkeys": [pem], "jwt_supported_algs": ["EdDSA"]}
    await x.http("POST /v1/auth/{mount}/config", mount=x.name, **config)
    await x.http("POST /v1/auth/{mount}/role/job", mount=x.name, **JWT_ROLE)

    def encode(data: bytes) -> bytes:
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    parts = {"alg": "EdDSA"}, {"sub": "job", "aud": "store", "exp": int(time.time()) + HOUR_S}
    signed = b".".join(encode(json.dumps(part).encode()) for part in parts)
    return (signed + b"." + encode(key.sign(signed))).decode()


def rewrite_jwt_config(x: Case) -> None:
    keys = x.client.auth.jwt.read_config(path=x.name)["data"]["jwt_validation_pubkeys"]
    x.client.write_data(f"auth/{x.name}/config", data={"jwt_validation_pubkeys": keys})


TOKEN_ROWS: Final = (
    Row(
        "tokens",
        entries=LINEAR,
        client=lambda x: x.client.tokens(),
        command=lambda x: x.run("token list"),
        vault=lambda x: x.client.auth.token.list_accessors(),
    ),
    Row("tokens-page", http=lambda x: x.http("GET /tokens", limit=100)),
    Row(
        "create-token",
        client=lambda x: x.client.create_token("user"),
        http=lambda x: x.http("POST /tokens", roles=["user"]),
        command=lambda x: x.run("token create", "--role", "user"),
        vault=lambda x: x.client.auth.token.create(policies=["user"]),
    ),
    Row(
        "create-child-token",
        count=RULES,
        setup=put_policy,
        prepare=lambda x: use_new_token(x, x.name),
        client=lambda x: x.client.create_child_token(),
        http=lambda x: x.http("POST /tokens/self/children", name="child"),
        command=lambda x: x.run("token child"),
    ),
    Row(
        "whoami",
        http=lambda x: x.http("GET /whoami"),
        vault=lambda x: x.client.auth.token.lookup_self(),
    ),
    Row(
        "lookup-token",
        setup=create_token,
        vault=lambda x: x.client.auth.token.lookup_accessor(x.shared.accessor),
    ),
    Row(
        "renew-token",
        setup=create_token,
        vault=lambda x: x.client.auth.token.renew_accessor(x.shared.accessor),
    ),
    Row(
        "renew-self",
        prepare=use_new_token,
        client=lambda x: x.client.renew_self(),
        http=lambda x: x.http("POST /tokens/self/renew", ttl_ms=HOUR_S * 1000),
        command=lambda x: x.run("token renew-self"),
        vault=lambda x: x.client.auth.token.renew_self(),
    ),
    Row(
        "revoke-self",
        prepare=use_new_token,
        client=lambda x: x.client.revoke_self(),
        http=lambda x: x.http("DELETE /tokens/self"),
        command=lambda x: x.run("token revoke-self"),
        vault=lambda x: x.client.auth.token.revoke_self(),
    ),
    Row(
        "revoke-token",
        count=linear(5),
        prepare=create_family,
        client=lambda x: x.client.revoke_token(x.prepared.accessor),
        http=lambda x: x.http("DELETE /tokens", accessor=x.prepared.accessor),
        command=lambda x: x.run("token revoke", x.prepared.accessor),
        vault=lambda x: x.client.auth.token.revoke_accessor(x.prepared.accessor),
    ),
    Row(
        "capabilities",
        count=RULES,
        setup=put_policy,
        prepare=lambda x: use_new_token(x, x.name),
        client=lambda x: x.client.capabilities(f"{x.names[0]}/key"),
        http=lambda x: x.http("GET /capabilities", key=f"{x.names[0]}/key"),
        command=lambda x: x.run("token capabilities", f"{x.names[0]}/key"),
        vault=lambda x: x.client.sys.get_capabilities([f"secret/data/{x.names[0]}/key"]),
    ),
)
POLICY_ROWS: Final = (
    Row(
        "policies",
        entries=LINEAR,
        client=lambda x: x.client.policies(),
        http=lambda x: x.http("GET /policies"),
        command=lambda x: x.run("policy list"),
    ),
    Row(
        "put-policy",
        count=RULES,
        prepare=lambda x: list_rules([x.new_name, *x.names[1:]]),
        client=lambda x: x.client.put_policy(x.name, x.prepared),
        http=lambda x: x.http("PUT /policies/{role}", role=x.name, rules=x.prepared),
        command=lambda x: x.run("policy put", x.name, "-", stdin=json.dumps(x.prepared)),
    ),
    Row(
        "policy",
        count=RULES,
        setup=put_policy,
        client=lambda x: x.client.policy(x.name),
        http=lambda x: x.http("GET /policies/{role}", role=x.name),
        command=lambda x: x.run("policy get", x.name),
    ),
    Row(
        "check-policy",
        count=RULES,
        setup=put_policy,
        prepare=lambda x: f"{x.names[0]}/{x.new_name}",
        client=lambda x: x.client.check_policy(x.name, "read", x.prepared),
        http=lambda x: x.http(
            "GET /policies/{role}/check", role=x.name, verb="read", key=x.prepared
        ),
        command=lambda x: x.run("policy check", x.name, "read", x.prepared),
    ),
    Row(
        "delete-policy",
        count=RULES,
        prepare=put_policy,
        client=lambda x: x.client.delete_policy(x.name),
        http=lambda x: x.http("DELETE /policies/{role}", role=x.name),
        command=lambda x: x.run("policy delete", x.name),
    ),
)
LOGIN_ROWS: Final = (
    Row(
        "approles",
        entries=LINEAR,
        client=lambda x: x.client.approles(),
        http=lambda x: x.http("GET /approles"),
        command=lambda x: x.run("approle list"),
        vault=lambda x: x.client.auth.approle.list_roles(),
    ),
    Row(
        "put-approle",
        client=lambda x: x.client.put_approle(x.new_name, "user"),
        http=lambda x: x.http("PUT /approles/{name}", name=x.new_name, roles=["user"]),
        command=lambda x: x.run("approle put", x.new_name, "--role", "user"),
        vault=lambda x: x.client.auth.approle.create_or_update_approle(
            x.new_name, token_policies=["user"]
        ),
    ),
    Row(
        "approle",
        count=constant(SECRET_IDS),
        setup=create_secret_ids,
        client=lambda x: x.client.approle(x.name),
        http=lambda x: x.http("GET /approles/{name}", name=x.name),
        command=lambda x: x.run("approle get", x.name),
        vault=lambda x: x.client.auth.approle.read_role(x.name),
    ),
    Row(
        "delete-approle",
        count=linear(5),
        prepare=create_secret_ids,
        client=lambda x: x.client.delete_approle(x.name),
        http=lambda x: x.http("DELETE /approles/{name}", name=x.name),
        command=lambda x: x.run("approle delete", x.name),
        vault=lambda x: x.client.auth.approle.delete_role(x.name),
    ),
    Row(
        "create-secret-id",
        count=constant(SECRET_IDS),
        setup=create_secret_ids,
        client=lambda x: x.client.create_secret_id(x.name),
        http=lambda x: x.http("POST /approles/{name}/secret-ids", name=x.name, uses=1),
        command=lambda x: x.run("approle secret-id", x.name),
        vault=lambda x: x.client.auth.approle.generate_secret_id(x.name),
    ),
    Row(
        "secret-ids",
        count=linear(SECRET_IDS),
        setup=create_secret_ids,
        client=lambda x: x.client.secret_ids(x.name),
        http=lambda x: x.http("GET /approles/{name}/secret-ids", name=x.name),
        command=lambda x: x.run("approle list-secret-ids", x.name),
        vault=lambda x: x.client.auth.approle.list_secret_id_accessors(x.name),
    ),
    Row(
        "lookup-secret-id",
        count=constant(SECRET_IDS),
        setup=create_secret_ids,
        vault=lambda x: x.client.auth.approle.read_secret_id_accessor(x.name, x.shared.accessor),
    ),
    Row(
        "destroy-secret-id",
        count=constant(SECRET_IDS),
        setup=create_secret_ids,
        prepare=lambda x: x.admin.create_secret_id(x.name),
        client=lambda x: x.client.destroy_secret_id(x.name, x.prepared.accessor),
        http=lambda x: x.http(
            "DELETE /approles/{name}/secret-ids", name=x.name, accessor=x.prepared.accessor
        ),
        command=lambda x: x.run("approle destroy-secret-id", x.name, x.prepared.accessor),
        vault=lambda x: x.client.auth.approle.destroy_secret_id(x.name, x.prepared.secret_id),
    ),
    Row(
        "login",
        count=constant(SECRET_IDS),
        setup=create_secret_ids,
        prepare=use_new_client,
        client=lambda x: x.client.login(x.shared.role_id, x.shared.secret_id),
        http=lambda x: x.http(
            "POST /login", role_id=x.shared.role_id, secret_id=x.shared.secret_id
        ),
        command=lambda x: x.run(
            "login",
            "--role_id",
            x.shared.role_id,
            "--secret_id_file",
            "-",
            stdin=x.shared.secret_id,
        ),
        vault=lambda x: x.client.auth.approle.login(x.shared.role_id, x.shared.secret_id),
    ),
    Row(
        "login-jwt",
        setup=create_jwt,
        prepare=use_new_client,
        client=lambda x: x.client.login_jwt("job", jwt=x.shared, mount=x.name),
        vault=lambda x: x.client.auth.jwt.jwt_login("job", x.shared, path=x.name),
    ),
    Row(
        "jwt-roles",
        setup=create_jwt,
        vault=lambda x: [
            x.client.write_data(f"auth/{x.name}/role/other", data=JWT_ROLE),
            x.client.auth.jwt.read_role("other", path=x.name),
            x.client.auth.jwt.list_roles(path=x.name),
            x.client.auth.jwt.delete_role("other", path=x.name),
        ],
    ),
    Row("jwt-config", setup=create_jwt, vault=rewrite_jwt_config),
    Row(
        "auth-methods",
        vault=lambda x: [
            x.client.sys.enable_auth_method("jwt", path=x.new_name),
            x.client.sys.list_auth_methods(),
            x.client.sys.disable_auth_method(x.new_name),
        ],
    ),
)
ROWS: Final = (*TOKEN_ROWS, *POLICY_ROWS, *LOGIN_ROWS)
