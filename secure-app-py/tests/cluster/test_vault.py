"""Tests of the Vault API of a running pair of nodes, with hvac and with raw HTTP requests."""

import json
import time
from collections.abc import Iterator
from typing import Any

import hvac
import pytest
import requests

from store_support.cluster import DEADLINE_S, running_pair
from testkit.cluster import Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.full]

ADMIN, USER = "token-admin-123", "token-user-ABC"
InvalidRequest, Forbidden, InvalidPath = (
    hvac.exceptions.InvalidRequest,
    hvac.exceptions.Forbidden,
    hvac.exceptions.InvalidPath,
)


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running_pair(tmp_path_factory.mktemp("vault")) as running:
        yield running


def client(pair: Cluster, index: int = 0, token: str = ADMIN) -> Any:
    """Return an hvac client for the primary (index 0) or the replica (index 1)."""
    return hvac.Client(pair.url(index), token, verify=str(pair.root / "server.crt"))


def send(
    pair: Cluster, method: str, path: str, body: Any = None, **options: Any
) -> requests.Response:
    """Send a raw HTTP request to the primary, by default with the admin token."""
    data = None if body is None else json.dumps(body)
    options.setdefault("headers", {"Authorization": f"Bearer {ADMIN}"})
    with requests.Session() as session:
        session.trust_env = False  # Otherwise REQUESTS_CA_BUNDLE would override `verify`.
        session.verify = str(pair.root / "server.crt")
        return session.request(method, pair.url(0) + path, data=data, **options)


def test_vault_and_native_api_share_their_data(pair: Cluster) -> None:
    kv = client(pair).secrets.kv.v2
    kv.create_or_update_secret("both/secret", {"user": "ana", "pin": 1})
    assert send(pair, "GET", "/get?key=both/secret").json()["value"] == {"user": "ana", "pin": 1}
    send(pair, "POST", "/set", {"key": "both/plain", "value": "berhasil"})
    read = kv.read_secret_version("both/plain", raise_on_deleted_version=True)["data"]
    assert (read["data"], read["metadata"]["version"]) == ({"value": "berhasil"}, 1)
    send(pair, "POST", "/delete", {"key": "both/plain"})
    deleted = kv.read_secret_version("both/plain", raise_on_deleted_version=False)["data"]
    assert deleted["data"] is None
    assert deleted["metadata"]["deletion_time"]
    assert kv.list_secrets("both")["data"]["keys"] == ["plain", "secret"], "deleted keys are listed"
    assert kv.list_secrets("")["data"]["keys"] == ["both/"]


def test_cas_refers_to_the_newest_version_and_applies_to_both_apis(pair: Cluster) -> None:
    kv = client(pair).secrets.kv.v2
    kv.update_metadata("cas", cas_required=True, custom_metadata={"owner": "ops"}, max_versions=2)
    with pytest.raises(InvalidRequest, match="required"):
        kv.create_or_update_secret("cas", {"n": 0})
    written = kv.create_or_update_secret("cas", {"n": 1}, cas=0)["data"]
    assert (written["version"], written["custom_metadata"]) == (1, {"owner": "ops"})
    kv.delete_latest_version_of_secret("cas")
    with pytest.raises(InvalidRequest, match="did not match"):
        kv.create_or_update_secret("cas", {"n": 2}, cas=0)
    kv.create_or_update_secret("cas", {"n": 2}, cas=1)
    assert send(pair, "POST", "/set", {"key": "cas", "value": 3}).status_code == 409
    conditional_write = {"key": "cas", "value": {"n": 3}, "expected_version": 2}
    assert send(pair, "POST", "/set", conditional_write).status_code == 200
    data = kv.read_secret_metadata("cas")["data"]
    assert (list(data["versions"]), data["oldest_version"]) == (["2", "3"], 2)


def test_other_mounts_are_key_prefixes(pair: Cluster) -> None:
    kv = client(pair).secrets.kv.v2
    kv.create_or_update_secret("db/main", {"n": 1}, mount_point="apps")
    assert send(pair, "GET", "/get?key=apps/db/main").json()["value"] == {"n": 1}
    assert kv.list_secrets("", mount_point="apps")["data"]["keys"] == ["db/"]
    assert kv.list_secrets("apps/db")["data"]["keys"] == ["main"]
    mount = send(pair, "GET", "/v1/sys/internal/ui/mounts/apps/db/main").json()["data"]
    assert (mount["path"], mount["options"]) == ("apps/", {"version": "2"})
    for path in ("sys/data/a", "auth/metadata?list=true", "sys/config"):
        assert send(pair, "GET", f"/v1/{path}").status_code == 404


def test_patch_merges_and_keeps_other_fields(pair: Cluster) -> None:
    send(pair, "POST", "/set", {"key": "patched", "value": {"a": 1, "b": {"c": 2, "d": [3]}}})
    change = {"data": {"a": None, "b": {"c": {"e": 1.5}}}}
    assert send(pair, "PATCH", "/v1/secret/data/patched", change).json()["data"]["version"] == 2
    value = send(pair, "GET", "/get?key=patched").json()["value"]
    assert value == {"b": {"c": {"e": 1.5}, "d": [3]}}
    names = send(pair, "GET", "/v1/secret/subkeys/patched?depth=2").json()["data"]["subkeys"]
    assert names == {"b": {"c": None, "d": None}}
    assert send(pair, "PATCH", "/v1/secret/data/nothing", change).json() == {"errors": []}


def test_versions_are_deleted_undeleted_and_destroyed_one_by_one(pair: Cluster) -> None:
    kv = client(pair).secrets.kv.v2
    for n in (1, 2, 3):
        kv.create_or_update_secret("versions", {"n": n})
    kv.delete_secret_versions("versions", [1, 2, 9])
    kv.undelete_secret_versions("versions", [2])
    kv.destroy_secret_versions("versions", [3])
    data = kv.read_secret_metadata("versions")["data"]["versions"]
    assert [bool(data[n]["deletion_time"]) for n in "123"] == [True, False, False]
    assert [data[n]["destroyed"] for n in "123"] == [False, False, True]
    read = kv.read_secret_version("versions", version=2, raise_on_deleted_version=True)
    assert read["data"]["data"] == {"n": 2}


def test_expired_version_cannot_be_undeleted(pair: Cluster) -> None:
    kv = client(pair).secrets.kv.v2
    kv.update_metadata("brief", delete_version_after="10ms")
    kv.create_or_update_secret("brief", {"n": 1})
    deadline = time.monotonic() + DEADLINE_S
    while send(pair, "GET", "/get?key=brief").status_code == 200:
        assert time.monotonic() < deadline
    with pytest.raises(InvalidRequest, match="cannot be undeleted"):
        kv.undelete_secret_versions("brief", [1])


def test_replica_serves_reads_and_redirects_writes(pair: Cluster) -> None:
    replica = client(pair, 1)
    assert replica.sys.read_health_status(method="HEAD").status_code == 429
    written = replica.secrets.kv.v2.create_or_update_secret("led", {"n": 1})
    assert written["data"]["version"] == 1
    assert replica.secrets.kv.v2.list_secrets("")["data"]["keys"], (
        "a HEAD must not break a later LIST"
    )
    read = replica.secrets.kv.v2.read_secret_version("led", raise_on_deleted_version=True)
    assert read["data"]["data"] == {"n": 1}


def test_tokens_follow_the_stores_policies_and_denials_give_no_reason(pair: Cluster) -> None:
    assert not client(pair, token="made-up").is_authenticated()
    user = client(pair, token=USER)
    assert user.lookup_token()["data"]["policies"] == ["user"]
    assert user.auth.token.renew_self()["auth"]["renewable"] is False
    created = send(
        pair, "POST", "/tokens", {"roles": ["user"], "ttl_ms": 60_000, "name": "ci"}
    ).json()
    short_lived = client(pair, token=created["token"])
    data = short_lived.lookup_token()["data"]
    assert (data["accessor"], data["display_name"]) == (created["accessor"], "ci")
    assert 0 < data["ttl"] <= 60 == data["creation_ttl"]
    with pytest.raises(InvalidRequest, match="not renewable"):
        short_lived.auth.token.renew_self()
    with pytest.raises(Forbidden, match="permission denied"):
        user.secrets.kv.v2.create_or_update_secret("led", {"n": 2})
    for method, path in (("GET", "/v1/secret/data/a"), ("PATCH", "/v1/sys/x"), ("POST", "/v1/x")):
        response = send(pair, method, path, headers={})
        assert (response.status_code, response.json()) == (403, {"errors": ["permission denied"]})
    with pytest.raises(InvalidPath, match="no handler for route"):
        client(pair).sys.list_enabled_audit_devices()
    wrapping_headers = {"X-Vault-Token": ADMIN, "X-Vault-Wrap-TTL": "60"}
    assert send(pair, "GET", "/v1/secret/data/led", headers=wrapping_headers).status_code == 400


def test_requests_of_the_vault_command(pair: Cluster) -> None:
    """`vault status` sends no token, and `vault write` sends every value as a string."""
    leader = send(pair, "GET", "/v1/sys/leader", headers={}).json()
    assert (leader["is_self"], leader["leader_address"]) == (True, "")
    assert send(pair, "GET", "/v1/sys/leader").json()["leader_address"] == pair.url(0)
    assert send(pair, "GET", "/v1/sys/leader", headers={"X-Vault-Token": "no"}).status_code == 403
    for n in range(3):
        send(pair, "PUT", "/v1/secret/data/cli", {"data": {"n": n}})
    send(pair, "PUT", "/v1/secret/metadata/cli", {"max_versions": "5", "cas_required": "true"})
    send(pair, "PUT", "/v1/secret/destroy/cli", {"versions": "1,3"})
    data = send(pair, "GET", "/v1/secret/metadata/cli").json()["data"]
    assert (data["max_versions"], data["cas_required"]) == (5, True)
    assert [version["destroyed"] for version in data["versions"].values()] == [True, False, True]


def test_mounts_with_several_segments_are_separate(pair: Cluster) -> None:
    kv = client(pair).secrets.kv.v2
    for mount in ("shop/prod", "shop/staging", "shop/eu/prod", "shop/config"):
        kv.create_or_update_secret("data/db", {"mount": mount}, mount_point=mount)
    for mount in ("shop/prod", "shop/staging", "shop/eu/prod", "shop/config"):
        assert send(pair, "GET", f"/get?key={mount}/data/db").json()["value"] == {"mount": mount}
        assert kv.list_secrets("", mount_point=mount)["data"]["keys"] == ["data/"]
        assert kv.read_configuration(mount_point=mount)["data"]["max_versions"] == 20


@pytest.mark.parametrize(
    ("mount_flag", "path"),
    [
        ("cli/prod", "db"),
        ("cli/eu/prod", "db"),
        ("cli", "a/data/b"),
        ("", "cli/one"),
        ("", "cli/two/config"),
        ("", "cli/three/data/metadata"),
    ],
)
def test_vault_command_writes_the_key_that_its_arguments_name(pair, mount_flag, path) -> None:
    """Build the request from the reported mount, as `vault kv put [-mount=...] PATH` does."""
    headers = {"X-Vault-Token": ADMIN, "User-Agent": "Go-http-client/1.1"}
    lookup = send(pair, "GET", f"/v1/sys/internal/ui/mounts/{mount_flag or path}", headers=headers)
    mount = lookup.json()["data"]["path"]
    secret = path if mount_flag else f"{path}/".removeprefix(mount)
    key = f"{mount_flag}/{path}".lstrip("/")
    send(pair, "PUT", f"/v1/{mount}data/{secret}".rstrip("/"), {"data": {"key": key}})
    assert send(pair, "GET", f"/get?key={key}").json()["value"] == {"key": key}
    metadata = send(pair, "GET", f"/v1/{mount}metadata/{secret}".rstrip("/"))
    assert metadata.json()["data"]["current_version"] == 1


def test_enabled_mount_is_listed_and_may_contain_an_endpoint_name(pair: Cluster) -> None:
    admin = client(pair)
    with pytest.raises(Forbidden):
        client(pair, token=USER).sys.enable_secrets_engine("kv-v2", path="team/data")
    with pytest.raises(InvalidRequest, match="only KV version 2"):
        admin.sys.enable_secrets_engine("kv", path="team/data")
    admin.sys.enable_secrets_engine("kv", path="team/data", options={"version": "2"})
    for conflicting_path in ("team", "team/data", "team/data/eu", "secret/team", "sys"):
        with pytest.raises(InvalidRequest, match="already in use"):
            admin.sys.enable_secrets_engine("kv-v2", path=conflicting_path)
    for node in (0, 1):
        listed = client(pair, node).sys.list_mounted_secrets_engines()["data"]
        assert list(listed) == ["secret/", "team/data/"]
    lookup = send(pair, "GET", "/v1/sys/internal/ui/mounts/team/data/db")
    assert lookup.json()["data"]["path"] == "team/data/"

    admin.secrets.kv.v2.create_or_update_secret("db", {"n": 1}, mount_point="team/data")
    assert send(pair, "GET", "/get?key=team/data/db").json()["value"] == {"n": 1}
    with pytest.raises(InvalidRequest, match="destroy its secrets first"):
        admin.sys.disable_secrets_engine("team/data")
    admin.secrets.kv.v2.delete_metadata_and_all_versions("db", mount_point="team/data")
    admin.sys.disable_secrets_engine("team/data")
    assert list(admin.sys.list_mounted_secrets_engines()["data"]) == ["secret/"]


def test_mount_table_is_not_a_key_that_clients_can_reach(pair: Cluster) -> None:
    keys_before = send(pair, "GET", "/list?limit=1000").json()["keys"]
    admin = client(pair)
    admin.sys.enable_secrets_engine("kv-v2", path="hidden/table")
    try:
        assert send(pair, "GET", "/list?limit=1000").json()["keys"] == keys_before
    finally:
        admin.sys.disable_secrets_engine("hidden/table")


@pytest.mark.parametrize("method", ["POST", "PATCH"])
def test_settings_that_endanger_values_need_the_delete_permission(pair, method) -> None:
    send(pair, "PUT", "/policies/writer", {"rules": [{"pattern": "app/*", "verbs": ["write"]}]})
    writer = {"X-Vault-Token": send(pair, "POST", "/tokens", {"roles": ["writer"]}).json()["token"]}
    path = f"/v1/secret/metadata/app/{method}"
    settings = {"max_versions": 5, "delete_version_after": "1h0m0s", "cas_required": True}
    assert send(pair, "POST", path, settings).status_code == 204

    for change in ({"max_versions": 1}, {"delete_version_after": "1s"}, {"cas_required": False}):
        assert send(pair, method, path, change, headers=writer).status_code == 403
    assert settings.items() <= send(pair, "GET", path).json()["data"].items()
    for change in (settings, {"max_versions": 6}, {"custom_metadata": {"owner": "ci"}}):
        assert send(pair, method, path, change, headers=writer).status_code == 204
    assert send(pair, method, path, {"max_versions": 1}).status_code == 204


def test_mount_is_listed_for_a_token_that_may_read_a_part_of_it(pair: Cluster) -> None:
    for mount in ("listed", "hidden"):
        client(pair).sys.enable_secrets_engine("kv-v2", path=mount)
    rules = [{"pattern": "listed/app/*", "verbs": ["read"]}]
    send(pair, "PUT", "/policies/part", {"rules": rules}).raise_for_status()
    token = send(pair, "POST", "/tokens", {"roles": ["part"]}).json()["token"]
    mounts = client(pair, token=token).read("sys/internal/ui/mounts")["data"]["secret"]
    assert mounts.keys() == {"secret/", "listed/"}
    assert mounts["listed/"].keys() >= {"uuid", "plugin_version", "running_sha256"}
    cluster_id = send(pair, "GET", "/v1/sys/health").json()["cluster_id"]
    assert cluster_id == client(pair, 1).sys.read_seal_status()["cluster_id"] != ""
