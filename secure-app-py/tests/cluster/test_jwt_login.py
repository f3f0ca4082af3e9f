"""Tests of JWT and Kubernetes login through both APIs, the clients and the command."""

import asyncio
import itertools
import json
import multiprocessing
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from secure_store import SecureClient, Trust
from secure_store.blocking import Forbidden, Refused, Unauthenticated
from secure_store.client import _login
from store_support.cluster import files_under
from store_support.jwt_issuer import POD_ROLE, ROLE, SUBJECT, pod_claims, running_issuer, signer
from store_support.shared_pair import USER_TOKEN, running_store

pytestmark = [pytest.mark.cluster, pytest.mark.full]

_mount_numbers = itertools.count()


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with running_store(tmp_path_factory.mktemp("jwt")) as running:
        running.client().set("app/db", "hunter2")
        yield running


def write(store, path, body, **options):
    result = store.send("POST", f"/v1/{path}", body, **options)
    assert result.status == 204, result.json


def enable(store, method="jwt", path=None, **config):
    """Enable a mount with the role `ci`, and return its path."""
    path = path or f"{method}-{next(_mount_numbers)}"
    field, role = ("jwt_validation_pubkeys", ROLE) if method == "jwt" else ("pem_keys", POD_ROLE)
    write(store, f"sys/auth/{path}", {"type": method})
    write(store, f"auth/{path}/config", config or {field: signer().pem})
    write(store, f"auth/{path}/role/ci", role)
    return path


@pytest.fixture
def mount(store):
    return enable(store)


def log_in(store, mount, jwt=None, role="ci"):
    body = {"role": role, "jwt": jwt or signer().sign()}
    return store.send("POST", f"/v1/auth/{mount}/login", body, token="")


def token_of(store, mount, **options):
    return log_in(store, mount, **options).json["auth"]["client_token"]


def read_status(store, token, node=0):
    return store.send("GET", "/get?key=app/db", token=token, node=node).status


@pytest.mark.parametrize("path", ["jwt", "clusters/prod", "role", "login/config", "GitLab.com"])
def test_any_mount_and_role_name_works(store, path):
    enable(store, path=path)
    for name in ("login", "config", "role", "1st.Job"):
        write(store, f"auth/{path}/role/{name}", ROLE)
        token = token_of(store, path, role=name)
        assert read_status(store, token) == 200
        lookup = store.send("GET", "/v1/auth/token/lookup-self", token=token).json["data"]
        assert (lookup["path"], lookup["meta"]) == (f"auth/{path}/login", {"role": name.lower()})
    listing = store.send("LIST", f"/v1/auth/{path}/role").json["data"]["keys"]
    assert listing == ["1st.job", "ci", "config", "login", "role"]
    assert f"{path}/" in store.send("GET", "/v1/sys/auth").json["data"]
    assert f"{path}/" not in store.send("GET", "/v1/sys/auth", token=USER_TOKEN).json["data"]


def test_conflicting_mount_is_refused(store, mount):
    for path in (mount, f"{mount}/inner", "approle", "token/x", "a/role", "a//b"):
        assert store.send("POST", f"/v1/sys/auth/{path}", {"type": "jwt"}).status == 400
    for path in ("short", f"{mount}/tune"):
        for limit in ({"max_lease_ttl": "1h"}, {"config": {"max_lease_ttl": "1h"}}):
            result = store.send("POST", f"/v1/sys/auth/{path}", {"type": "jwt", **limit})
            assert "max_lease_ttl" in result.json["errors"][0]
    assert log_in(store, mount).status == 200


def test_tuned_settings_without_an_effect_are_read_back(store):
    write(store, "sys/auth/tuned", {"type": "jwt", "config": {"max_lease_ttl": "768h"}})
    write(store, "sys/auth/tuned/tune", {"listing_visibility": "unauth", "max_lease_ttl": ""})
    settings = store.send("GET", "/v1/sys/auth/tuned/tune").json["data"]
    assert (settings["max_lease_ttl"], settings["listing_visibility"]) == (768 * 3600, "unauth")
    write(store, "sys/auth/tuned/tune", settings)


def test_discovery_binds_the_issuer_and_follows_a_rotation(store):
    with running_issuer() as issuer:
        mount = enable(store, oidc_discovery_url=issuer.url, default_role="CI")
        assert log_in(store, mount, signer().sign(iss=issuer.url), role=None).status == 200
        assert log_in(store, mount, signer().sign(iss="https://other.example")).status == 400
        issuer.signers = [signer("second")]
        assert log_in(store, mount, signer("second").sign(iss=issuer.url)).status == 200
        assert log_in(store, mount, signer().sign(iss=issuer.url)).status == 400
        store.send("DELETE", f"/v1/sys/auth/{mount}")


def test_pod_needs_its_namespace_and_its_service_account(store):
    with running_issuer() as issuer:
        mount = enable(store, "kubernetes", kubernetes_host=issuer.url, token_reviewer_jwt="r3v\n")
        assert issuer.requests[0] == ("/openid/v1/jwks", "Bearer r3v")
        config = store.send("GET", f"/v1/auth/{mount}/config").json["data"]
        assert "r3v" not in str(config)
        assert "again" in store.send("POST", f"/v1/auth/{mount}/config", config).json["errors"][0]
        auth = log_in(store, mount, signer().sign(**pod_claims())).json["auth"]
        assert auth["metadata"]["service_account_namespace"] == "shop"
        for claims in (pod_claims("other"), pod_claims(name="other"), {}):
            assert log_in(store, mount, signer().sign(**claims)).status == 403
        write(store, f"auth/{mount}/role/ci", {"bound_service_account_names": "*"})
        assert log_in(store, mount, signer().sign(**pod_claims(name="other"))).status == 200
        for change in (
            {"bound_service_account_namespaces": "shop,*"},
            {"bound_service_account_namespace_selector": "{}"},
            {"audience": ""},
        ):
            assert store.send("POST", f"/v1/auth/{mount}/role/ci", change).status == 400
        store.send("DELETE", f"/v1/sys/auth/{mount}")


@pytest.mark.parametrize(
    ("endpoint", "change", "hint"),
    [
        ("role/ci", {"bound_audiences": []}, "bound_audiences"),
        ("role/ci", {"bound_subject": ""}, "bound_subject"),
        ("role/ci", {"bound_claim": {"ref": "main"}}, "bound_claim "),
        ("role/ci", {"bound_claims": "ref=main"}, "bound_claims"),
        ("role/ci", {"bound_claims_type": "regex"}, "bound_claims_type"),
        ("role/ci", {"token_bound_cidrs": "10.0.0.0/8"}, "token_bound_cidrs"),
        ("role/ci", {"bound_cidrs": ["10.0.0.0/8"]}, "bound_cidrs"),
        ("role/ci", {"groups_claim": "groups"}, "groups_claim"),
        ("role/ci", {"bound_claims": {"ref": ["a"] * 501}}, "at most 500"),
        ("role/ci", {"token_ttl": 0, "ttl": "5m"}, "earlier name"),
        ("role/ci", {"token_period": "2h", "token_max_ttl": "1h"}, "token_period"),
        ("role/ci", {"clock_skew_leeway": "-x"}, "duration"),
        ("role/ci", {"max_age": 60}, "max_age"),
        ("role/ci", {"role_type": "oidc"}, "browser"),
        ("role/ci", {"claim_mappings": {"ref": "role"}}, "claim_mappings"),
        ("role/ci", {"ttl": "2h", "max_ttl": "1h"}, "TTL"),
        ("config", {}, "exactly one"),
        ("config", {"jwt_validation_pubkeys": "key.pem"}, "PEM"),
        ("config", {"jwks_url": "x", "jwt_supported_algs": "HS256"}, "jwt_supported_algs"),
        ("config", {"jwks_url": "x", "oidc_discovery_ca_pem": "x"}, "jwks_ca_pem"),
        ("config", {"jwks_url": "x", "oidc_client_id": "x"}, "oidc_client_id"),
    ],
)
def test_invalid_setting_is_named_and_changes_nothing(store, mount, endpoint, change, hint):
    path = f"/v1/auth/{mount}/{endpoint}"
    before = store.send("GET", path).json["data"]
    result = store.send("POST", path, change)
    assert (result.status, hint in result.json["errors"][0]) == (400, True), result.json
    assert store.send("GET", path).json["data"] == before


@pytest.mark.parametrize("method", ["jwt", "kubernetes"])
@pytest.mark.parametrize("endpoint", ["config", "role/ci"])
def test_settings_that_were_read_can_be_written_back(store, method, endpoint):
    path = f"auth/{enable(store, method)}/{endpoint}"
    before = store.send("GET", f"/v1/{path}").json["data"]
    write(store, path, before)
    assert store.send("GET", f"/v1/{path}").json["data"] == before


def test_token_settings_apply(store, mount):
    settings = {"period": "1h", "token_explicit_max_ttl": 600, "token_num_uses": "2"}
    write(store, f"auth/{mount}/role/ci", {**settings, "claim_mappings": "ref=gitRef"})
    auth = log_in(store, mount, signer().sign(ref="main")).json["auth"]
    assert (auth["lease_duration"], auth["metadata"]) == (600, {"gitRef": "main", "role": "ci"})
    assert [read_status(store, auth["client_token"]) for _ in range(3)] == [200, 200, 401]


def test_deletion_revokes_only_the_tokens_of_that_role_or_mount(store, mount):
    write(store, f"auth/{mount}/role/ci2", ROLE)
    first = token_of(store, mount)
    child = store.client(first).create_child_token().token
    tokens = [first, child, token_of(store, mount, role="ci2"), token_of(store, enable(store))]
    store.send("DELETE", f"/v1/auth/{mount}/role/ci")
    assert [read_status(store, token) for token in tokens] == [401, 401, 200, 200]
    store.send("DELETE", f"/v1/sys/auth/{mount}")
    assert [read_status(store, token) for token in tokens] == [401, 401, 401, 200]
    enable(store, path=mount)
    assert log_in(store, mount, role="ci2").status == 400


def test_administrator_cannot_gain_permissions_through_a_role_or_the_keys(store, mount):
    manager = store.token_for("manager", {"pattern": f"auth/{mount}/*", "verbs": ["admin"]})
    own_keys = {"jwt_validation_pubkeys": signer("manager").pem}
    for endpoint, body in (("role/ci", {"bound_subject": "me"}), ("config", own_keys)):
        result = store.send("POST", f"/v1/auth/{mount}/{endpoint}", body, manager)
        assert "more permissions" in result.json["errors"][0]
    # The manager chooses the keys first, and an administrator adds a stronger role afterward.
    store.send("DELETE", f"/v1/auth/{mount}/role/ci")
    write(store, f"auth/{mount}/config", own_keys, token=manager)
    (warning,) = store.send("POST", f"/v1/auth/{mount}/role/ci", ROLE).json["warnings"]
    assert f"auth/{mount}/config" in warning
    assert read_status(store, token_of(store, mount, jwt=signer("manager").sign())) == 403
    write(store, f"auth/{mount}/config", {"jwt_validation_pubkeys": signer().pem})
    write(store, f"auth/{mount}/role/ci", ROLE)
    assert read_status(store, token_of(store, mount)) == 200


def test_audit_log_names_the_subject_and_no_file_contains_the_jwt(store, mount):
    jwts = [signer().sign(), signer().sign(sub="fork\nline"), signer("other").sign(sub="forged")]
    assert [log_in(store, mount, jwt).status for jwt in jwts] == [200, 400, 400]
    assert log_in(store, mount, jwts[0], role=jwts[0]).status == 400
    *_, forged, denied, allowed = [
        entry for entry in store.audit_entries(mount) if entry["action"] == "vault/login"
    ]
    assert (allowed["who"], allowed["name"]) == (f"jwt:{mount}/ci", f"subject={SUBJECT}")
    assert (denied["outcome"], "subject=fork\ufffdline" in denied["detail"]) == ("denied", True)
    assert (forged["outcome"], "forged" in json.dumps(forged)) == ("denied", False)
    stored = b"".join(path.read_bytes() for path in files_under(store.cluster.root)).lower()
    for jwt in jwts:
        assert jwt.rpartition(".")[2].lower().encode() not in stored


def test_bursts_of_role_writes_and_logins_succeed(store, mount):
    def create_and_log_in(number):
        write(store, f"auth/{mount}/role/r{number}", ROLE)
        return token_of(store, mount, role=f"r{number}")

    with ThreadPoolExecutor(30) as pool:
        assert len(set(pool.map(create_and_log_in, range(60)))) == 60


def test_blocking_client_reads_the_file_at_each_login(store, mount, tmp_path):
    file, client = tmp_path / "jwt", store.client(None)
    file.write_text(signer().sign(exp=1))
    with pytest.raises(Unauthenticated, match="expired"):
        client.login_jwt("ci", jwt_file=file, mount=mount)
    file.write_text(signer().sign() + "\r\n", encoding="utf-16")
    client.login_jwt("ci", jwt_file=file, mount=mount)
    assert client.get("app/db").value == "hunter2"
    with pytest.raises(Forbidden):
        client.set("app/db", "x")
    with pytest.raises(Refused, match="no role of that name"):
        client.login_jwt("cj", jwt_file=file, mount=mount)
    with pytest.raises(ValueError, match="name of a file"):
        client.login_jwt("ci", jwt_file=signer().sign())
    with pytest.raises(TypeError):
        client.login_jwt("ci")


@pytest.fixture
def jwt_file(store, mount, tmp_path):
    """Return the file with a JWT whose role may write."""
    write(store, f"auth/{mount}/role/ci", {"token_policies": "admin"})
    (tmp_path / "jwt").write_text(signer().sign())
    return tmp_path / "jwt"


def test_threads_and_a_watch_continue_with_a_new_login(store, mount, jwt_file, monkeypatch):
    client = store.client(None)
    monkeypatch.chdir(jwt_file.parent)
    client.login_jwt("ci", jwt_file=jwt_file.name, mount=mount)
    monkeypatch.undo()
    changes = client.watch(mount)
    store.client().revoke_token(f"jwt:{mount}/ci")
    with ThreadPoolExecutor(10) as pool:
        list(pool.map(lambda number: client.set(f"{mount}/{number}", 1), range(30)))
    assert (
        len({change.key for change in itertools.islice(changes, 30) if change.version == 1}) == 30
    )
    changes.close()


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_child_that_is_forked_during_a_login_logs_in_itself(store, mount, jwt_file, monkeypatch):
    client, has_started, may_continue = store.client(None), threading.Event(), threading.Event()
    client.login_jwt("ci", jwt_file=jwt_file, mount=mount)
    store.client().revoke_token(f"jwt:{mount}/ci")

    def read_slowly(file):
        monkeypatch.undo()
        has_started.set()
        may_continue.wait()
        return file.read_text()

    monkeypatch.setattr(_login, "read_jwt", read_slowly)
    with ThreadPoolExecutor() as pool:
        read = pool.submit(client.get, "app/db")
        has_started.wait()
        child = multiprocessing.get_context("fork").Process(target=client.get, args=["app/db"])
        child.start()
        child.join()
        may_continue.set()
    assert (child.exitcode, read.result().value) == (0, "hunter2")


async def test_burst_continues_with_a_new_login(store, mount, jwt_file):
    trust = Trust(cert=[store.certificate])
    async with SecureClient(store.cluster.url(0), tls=trust, timeout=60) as client:
        await client.login_jwt("ci", jwt_file=jwt_file, mount=mount)
        store.client().revoke_token(f"jwt:{mount}/ci")
        entries = await asyncio.gather(*(client.get("app/db") for _ in range(2000)))
    assert {entry.value for entry in entries} == {"hunter2"}


async def test_asyncio_client_logs_in_through_the_replica_after_a_revocation(store, mount):
    async with SecureClient(store.cluster.url(1), tls=Trust(cert=[store.certificate])) as client:
        for _ in range(2):
            await client.login_jwt("ci", jwt=signer().sign(), mount=mount)
            assert (await client.get("app/db")).value == "hunter2"
            await client.revoke_self()


def test_command_logs_in_from_a_file_or_standard_input(store, mount, tmp_path):
    jwt, file, out = signer().sign(), tmp_path / "jwt", tmp_path / "token"
    file.write_text(jwt + "\n", encoding="utf-8-sig")
    login = ("login", "--role", "ci", "--mount", mount)
    assert store.command(*login, "--jwt_file", file, "--out", out, token="").exit_code == 0
    piped = store.command(*login, "--jwt_file", "-", stdin=jwt.encode(), token="")
    assert {read_status(store, text.strip()) for text in (out.read_text(), piped.stdout)} == {200}
    for mistake in (
        (),
        ("--jwt_file", jwt),
        ("--jwt_file", "-"),
        ("--jwt_file", file, "--out", file),
        ("--jwt_file", file, "--role_id", "x"),
    ):
        result = store.command(*login, *mistake, token="")
        assert (result.exit_code, jwt in result.output) == (2, False)
