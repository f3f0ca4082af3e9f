"""Tests of AppRoles, renewable tokens and child tokens in the native API, client and command."""

import json
import shutil
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import pytest

from secure_store.blocking import Forbidden, NotFound, Refused, Unauthenticated
from store_support.cluster import DEADLINE_S, files_under, run_command
from store_support.shared_pair import USER_TOKEN, Store, running_store

pytestmark = [pytest.mark.cluster, pytest.mark.full]

HOUR_MS = 3_600_000
READ_APP = {"pattern": "app/*", "verbs": ["read"]}


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with running_store(tmp_path_factory.mktemp("login")) as running:
        running.client().put_policy("app", [READ_APP])
        running.client().set("app/db", "hunter2")
        yield running


def credentials(store: Store, name: str, **settings: object) -> dict[str, str]:
    """Create an AppRole with the role `app`, and return the body of a login request."""
    admin = store.client()
    admin.put_approle(name, "app", **settings)
    secret_id = admin.create_secret_id(name)
    return {"role_id": secret_id.role_id, "secret_id": secret_id.secret_id}


def hours_until(expires_ms: int) -> float:
    return round((expires_ms - time.time() * 1000) / HOUR_MS, 1)


def test_login_grants_exactly_the_approles_roles_on_both_nodes(store: Store) -> None:
    machine = store.client(None)
    token = machine.login(**credentials(store, "web"))
    assert hours_until(token.expires_ms) == 1
    assert machine.get("app/db").value == "hunter2"
    assert machine.capabilities("app/db") == ["read"]
    assert store.send("GET", "/get?key=app/db", token=token.token, node=1).status == 200
    for forbidden in (lambda: machine.set("app/db", "x"), lambda: machine.create_secret_id("web")):
        with pytest.raises(Forbidden):
            forbidden()
    assert machine.approles() == []


def test_credentials_of_one_approle_do_not_work_for_another(store: Store) -> None:
    first, second = credentials(store, "first"), credentials(store, "second")
    mixed = store.send("POST", "/login", {**first, "secret_id": second["secret_id"]}, token="")
    unknown = store.send("POST", "/login", {**first, "role_id": "unknown"}, token="")
    assert mixed == unknown == (401, {"error": "Invalid role ID or secret ID"})
    assert store.send("GET", "/whoami", token=first["secret_id"]).status == 401


def test_concurrent_logins_never_exceed_the_use_limit(store: Store) -> None:
    body = credentials(store, "limited", secret_id_uses=5)
    with ThreadPoolExecutor(8) as pool:
        results = pool.map(lambda _: store.send("POST", "/login", body, token=""), range(8))
    assert Counter(result.status for result in results) == {200: 5, 401: 3}
    assert store.client().secret_ids("limited") == []


def test_expired_or_destroyed_secret_id_cannot_log_in(store: Store) -> None:
    admin, body = store.client(), credentials(store, "ending", secret_id_ttl=3600)
    with pytest.raises(Refused, match="400"):
        admin.create_secret_id("ending", ttl=7200)
    brief = admin.create_secret_id("ending", ttl=timedelta(milliseconds=1))
    deadline = time.monotonic() + DEADLINE_S
    while len(rows := admin.secret_ids("ending")) > 1:
        assert time.monotonic() < deadline
    token = store.client(None).login(**body)
    admin.destroy_secret_id("ending", rows[0]["accessor"])
    for secret_id in (body["secret_id"], brief.secret_id):
        with pytest.raises(Unauthenticated):
            store.client(None).login(body["role_id"], secret_id)
    assert store.client(token.token).get("app/db").value == "hunter2"


def test_deleting_an_approle_revokes_its_tokens_and_secret_ids(store: Store) -> None:
    admin, machine, body = store.client(), store.client(None), credentials(store, "retired")
    machine.login(**body)
    child = machine.create_child_token()
    admin.delete_approle("retired")
    with pytest.raises(NotFound):
        admin.delete_approle("retired")
    for client in (machine, store.client(child.token)):
        with pytest.raises(Unauthenticated):
            client.get("app/db")
    role_id = admin.put_approle("retired", "app")["role_id"]
    with pytest.raises(Unauthenticated):
        machine.login(role_id, body["secret_id"])


def test_login_token_never_exceeds_the_approles_creator_or_the_issuer(store: Store) -> None:
    manage = {"pattern": "approles/team", "verbs": ["admin"]}
    lead = store.client(store.token_for("lead", manage, READ_APP))
    for name, role in (("team", "admin"), ("team", "user"), ("other", "app")):
        with pytest.raises(Forbidden):
            lead.put_approle(name, role)
    # A role that is undefined now may be defined later.
    assert lead.put_approle("team", "later")["undefined_roles"] == ["later"]
    lead_secret = lead.create_secret_id("team")
    admin_secret = store.client().create_secret_id("team")
    store.client().put_policy("later", [{"pattern": "*", "verbs": ["read", "write"]}])
    machine = store.client(None)
    machine.login(admin_secret.role_id, admin_secret.secret_id)
    assert (machine.capabilities("app/db"), machine.capabilities("bank")) == (["read"], [])

    store.client().put_approle("team", "admin")
    with pytest.raises(Forbidden):
        lead.create_secret_id("team")
    machine.login(lead_secret.role_id, lead_secret.secret_id)
    assert (machine.capabilities("app/db"), machine.capabilities("bank")) == (["read"], [])


def test_renewal_respects_the_maximum_lifetime_and_the_parent(store: Store) -> None:
    admin = store.client()
    token = admin.create_token("app", ttl=3600, renewable=True, max_ttl=timedelta(hours=5))
    parent = store.client(token.token)
    child = store.client(parent.create_child_token(ttl=9 * 3600, renewable=True).token)
    assert hours_until(child.renew_self()) == 1
    assert hours_until(parent.renew_self(ttl=timedelta(days=30))) == 5
    assert hours_until(child.renew_self(ttl=3 * 3600)) == 3
    assert hours_until(parent.renew_self(ttl=60)) == 3, "a child must not outlive its parent"
    assert (
        hours_until(store.send("GET", "/whoami", token=token.token, node=1).json["expires_ms"]) == 3
    )
    with pytest.raises(Refused, match="not renewable"):
        store.client(admin.create_token("app", ttl=3600).token).renew_self()
    assert admin.renew_self() is None


def test_shortened_token_expires_although_it_was_cached(store: Store) -> None:
    token = store.client().create_token("app", ttl=3600, renewable=True).token
    assert store.send("GET", "/whoami", token=token, node=1).status == 200
    store.client(token).renew_self(ttl=0.05)
    deadline = time.monotonic() + DEADLINE_S
    while store.send("GET", "/whoami", token=token, node=1).status == 200:
        assert time.monotonic() < deadline
    assert store.send("POST", "/tokens/self/renew", token=token).status == 401


def test_any_token_can_create_weaker_children_and_revoke_itself(store: Store) -> None:
    user = store.client(USER_TOKEN)
    with pytest.raises(Forbidden):
        user.create_child_token("admin")
    with pytest.raises(Forbidden):
        user.create_token("user")
    with pytest.raises(Refused, match="static"):
        user.revoke_self()
    token = user.create_child_token("app", ttl=timedelta(days=365))
    assert hours_until(token.expires_ms) == 24
    child = store.client(token.token)
    with pytest.raises(Forbidden):
        child.create_child_token("user")
    with pytest.raises(Forbidden):
        child.revoke_token(user.create_child_token().accessor)
    grandchild = child.create_child_token()
    child.revoke_self()
    for revoked in (token, grandchild):
        assert store.send("GET", "/whoami", token=revoked.token, node=1).status == 401


def test_token_mistaken_for_an_accessor_stays_out_of_the_audit_log(store: Store) -> None:
    token = store.client().create_token("user").token
    with pytest.raises(Forbidden):
        store.client(USER_TOKEN).revoke_token(token)
    with pytest.raises(NotFound, match="accessor"):
        store.client().revoke_token(token)
    assert store.audit_entries(token) == []


def test_deny_rule_or_use_limit_prevents_child_tokens(store: Store) -> None:
    denied = store.token_for("barren", {"pattern": "tokens", "verbs": ["admin"], "effect": "deny"})
    limited = store.client().create_token("admin", uses=5).token
    for token in (denied, limited):
        assert store.send("POST", "/tokens/self/children", token=token).status == 403
    assert store.send("PUT", "/approles/escape", {"roles": ["app"]}, token=limited).status == 403


def test_audit_log_identifies_logins_and_token_owners(store: Store) -> None:
    body = credentials(store, "audited")
    store.send("POST", "/login", {**body, "secret_id": "wrong"}, token="")
    store.client(None).login(**body)
    success, failure = (e for e in store.audit_entries("audited") if e["action"] == "login")
    assert (success["who"], success["outcome"]) == ("approle:audited", "allowed")
    assert (failure["key"], failure["outcome"]) == ("approle audited", "denied")

    token = store.client().create_token(["user", "app"], name="nightly job")
    client = store.client(token.token)
    client.get("app/db")
    client.revoke_self()
    revocation, read, creation = store.audit_entries(token.accessor)
    for entry in (revocation, read):
        assert (entry["name"], entry["roles"]) == ("nightly job", "user,app")
    assert creation["detail"].endswith("roles=user,app name=nightly job")


def test_approle_data_is_invisible_and_never_stored_in_plaintext(store: Store) -> None:
    body = credentials(store, "hidden")
    store.client(None).login(**body)
    assert list(store.client().list()) == ["app/db"]
    assert store.send("GET", "/v1/secret/metadata?list=true").json["data"]["keys"] == ["app/"]
    assert store.send("GET", "/get?key=%01approles/hidden").status == 400
    for path in files_under(store.cluster.root):
        with suppress(FileNotFoundError):  # The running nodes keep renaming temporary files.
            assert not any(secret.encode() in path.read_bytes() for secret in body.values()), path


def test_put_warns_about_each_limit_that_it_resets(store: Store) -> None:
    put = "approle", "put", "tight", "--role", "app"
    limits = "--secret_id_uses", "1", "--token_ttl", "1m"
    assert [store.command(*put, *limits).stderr for _ in range(2)] == ["", ""]
    first, second = store.command(*put).stderr.splitlines()
    assert ("--token_ttl" in first, "--secret_id_uses" in second) == (True, True)


def test_commands_log_in_renew_and_revoke(store: Store, tmp_path: Path) -> None:
    secret_file, token_file = tmp_path / "ci.secret", tmp_path / "ci.token"
    created = store.command("approle", "put", "ci", "--role", "app", "--token_period", "2h")
    assert json.loads(created.stdout)["token_period_ms"] == 2 * HOUR_MS
    assert (
        store.command("approle", "secret-id", "ci", "--uses", "2", "--out", secret_file).exit_code
        == 0
    )
    login = store.command("login", "--secret_id_file", secret_file, token="")
    assert store.command("get", "app/db", token=login.stdout).stdout == "hunter2\n"
    [row] = store.command("approle", "list-secret-ids", "ci", "--json").stdout.splitlines()
    assert json.loads(row)["uses_left"] == 1

    # The JSON that the command prints works as a token file.
    token_file.write_text(store.command("token", "child", token=login.stdout).stdout)
    assert (
        store.command("token", "capabilities", "app/x", "--token_file", token_file).stdout
        == "read\n"
    )
    assert store.command("token", "renew-self", token=login.stdout).exit_code == 0
    assert store.command("token", "revoke-self", token=login.stdout).exit_code == 0
    assert "401" in store.command("get", "app/db", "--token_file", token_file).stderr
    assert store.command("approle", "delete", "ci").exit_code == 0
    assert store.command("login", "--secret_id_file", secret_file, token="").exit_code == 1


def test_mistyped_role_prints_a_warning(store: Store) -> None:
    result = store.command("token", "create", "--role", "usr", "--role", "user")
    assert json.loads(result.stdout).keys() == {"token", "accessor", "expires_ms"}
    assert ("'usr'" in result.stderr, "'user'" in result.stderr) == (True, False)


@pytest.mark.parametrize(
    "written", ["default", "service", "batch", "default-service", "default-batch"]
)
def test_vault_settings_are_read_back_as_written(store: Store, written: str) -> None:
    path = "/v1/auth/approle/role/drift"
    reply = store.send("POST", path, {"token_type": written, "token_no_default_policy": True})
    assert bool(reply.json and reply.json["warnings"]) == ("-" in written)
    assert store.send("POST", path, {"token_ttl": 60}).status == 204
    data = store.send("GET", path).json["data"]
    assert data["token_type"] == written.removeprefix("default-")
    assert data["token_no_default_policy"] is True


def test_binding_tokens_to_an_address_is_rejected(store: Store) -> None:
    path = "/v1/auth/approle/role/bound"
    for value, status in ((True, 400), ("true", 400), (False, 204)):
        assert store.send("POST", path, {"token_strictly_bind_ip": value}).status == status


@pytest.mark.parametrize(
    ("metadata", "expected"),
    [
        ("env=prod", {"env": "prod"}),
        (" Env = Prod, team=a,", {"env": "prod", "team": "a"}),
        ('{"Env": "a=b,c"}', {"Env": "a=b,c"}),
        ("ZW52PXByb2Q=", {"env": "prod"}),
        ("eyJlbnYiOiJwcm9kIn0=", {"env": "prod"}),
        ("", {}),
        ("null", {}),
        ("env", None),
        ("env=", None),
        ("a=b=c", None),
        ('{"env": "a=b"', None),
        ("[1]", None),
    ],
)
def test_secret_id_metadata_accepts_vaults_forms(
    store: Store, metadata: str, expected: dict[str, str] | None
) -> None:
    path = "/v1/auth/approle/role/labeled"
    store.send("POST", path, {})
    reply = store.send("POST", f"{path}/secret-id", {"metadata": metadata})
    assert reply.status == (400 if expected is None else 200)
    if expected is not None:
        lookup = {"secret_id": reply.json["data"]["secret_id"]}
        found = store.send("POST", f"{path}/secret-id/lookup", lookup)
        assert found.json["data"]["metadata"] == expected


def test_restore_without_tokens_keeps_approles_but_drops_secret_ids(
    store: Store, tmp_path: Path
) -> None:
    body, source = credentials(store, "restored"), store.cluster.root / "data" / "nodeA"
    backup, master_key = (
        str(tmp_path / "store.backup"),
        f"--master_key_file={source / 'master.key'}",
    )
    assert run_command(tmp_path, "backup", "--out", backup, f"--data_dir={source}").returncode == 0
    result = run_command(
        tmp_path, "restore", "--from", backup, "--id=nodeA", "--without_tokens", master_key
    )
    assert result.returncode == 0, result.stderr
    shutil.copy(source / "master.key", tmp_path / "data" / "nodeA")
    with running_store(tmp_path) as restored:
        assert restored.send("POST", "/login", body, token="").status == 401
        secret_id = restored.client().create_secret_id("restored").secret_id
        assert restored.client(None).login(body["role_id"], secret_id).token


def test_login_replaces_its_file_only_after_a_success(store: Store, tmp_path: Path) -> None:
    secret, out = tmp_path / "timer.secret", tmp_path / "timer.token"
    store.client().put_approle("timer", "user")
    store.command("approle", "secret-id", "timer", "--uses=2", "--out", secret)
    for bad_path in (secret, tmp_path):
        assert store.command("login", "--secret_id_file", secret, "--out", bad_path).exit_code == 2
    tokens = []
    for exit_code in (0, 0, 1):
        result = store.command("login", "--secret_id_file", secret, "--out", out)
        assert result.exit_code == exit_code, result.output
        tokens.append(out.read_text().strip())
    assert tokens[0] != tokens[1] == tokens[2]
    assert store.send("GET", "/whoami", token=tokens[2]).status == 200


def test_default_policy_is_read_back_as_written(store: Store) -> None:
    path = "/v1/auth/approle/role/with-default"
    for body, policies in (
        ({"token_policies": "user,Default"}, ["default", "user"]),
        ({"token_ttl": "1h"}, ["default", "user"]),
        ({"policies": "user"}, ["user"]),
    ):
        assert store.send("POST", path, body).status == 204
        assert store.send("GET", path).json["data"]["token_policies"] == policies
        assert store.client().approle("with-default")["roles"] == ["user"]
