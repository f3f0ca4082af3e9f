"""Tests of the Vault API with hvac, the `vault` command and agent, and Terraform's Vault provider.

The provider test needs `TF_PLUGIN_DIR`, a directory for `terraform init -plugin-dir`. conda-forge's
package `terraform-provider-vault` installs one as `plugins/`.
"""

import json
import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import hvac
import pytest

from store_support.hashicorp import (
    VAULT,
    needs_terraform,
    needs_vault,
    run_terraform,
    run_vault,
    running_program,
)
from store_support.jwt_issuer import (
    AUDIENCE,
    POD_ROLE,
    ROLE,
    SUBJECT,
    pod_claims,
    running_issuer,
    signer,
)
from store_support.shared_pair import ADMIN_TOKEN, USER_TOKEN, Store, running_store
from testkit.cluster import until_blocking

pytestmark = [pytest.mark.cluster, pytest.mark.full]

# The field for fixed keys and a role, for each method. Both roles accept `sign_for_both_methods()`.
JWT_METHODS = {"jwt": ("jwt_validation_pubkeys", ROLE), "kubernetes": ("pem_keys", POD_ROLE)}
PLUGIN_DIR = os.environ.get("TF_PLUGIN_DIR")
AGENT_CONFIG = """
auto_auth {
  method "%s" {
    mount_path = "auth/%s"
    config     = { %s }
  }
  sink "file" {
    config = { path = "token" }
  }
}
template {
  contents    = "{{ with secret \\"secret/app/db\\" }}{{ .Data.data.password }}{{ end }}"
  destination = "password"
}
"""
PROVIDER_SOURCE = """
terraform {
  required_providers {
    vault = { source = "registry.terraform.io/hashicorp/vault" }
  }
}
"""
PROVIDER_CONFIG = """
provider "vault" {
  %s
}
data "vault_kv_secret_v2" "db" {
  mount = "secret"
  name  = "app/db"
}
output "password" {
  value = nonsensitive(data.vault_kv_secret_v2.db.data.password)
}
"""
PROVIDER_LOGIN = """
  auth_login {
    path       = "auth/approle/login"
    parameters = { role_id = "%s", secret_id = "%s" }
  }
"""
PROVIDER_RESOURCES = """
resource "vault_kv_secret_v2" "managed" {
  mount     = "secret"
  name      = "managed"
  data_json = jsonencode({ a = "b" })
}
resource "vault_mount" "managed" {
  path        = "managed/prod"
  type        = "kv"
  options     = { version = "2" }
  description = "Managed by Terraform"
}
resource "vault_auth_backend" "managed" {
  type = "approle"
}
resource "vault_approle_auth_backend_role" "managed" {
  backend        = vault_auth_backend.managed.path
  role_name      = "managed"
  token_policies = ["user"]
  token_ttl      = 600
}
resource "vault_approle_auth_backend_role_secret_id" "managed" {
  role_name = vault_approle_auth_backend_role.managed.role_name
}
"""


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with running_store(tmp_path_factory.mktemp("clients")) as running:
        running.client().set("app/db", {"password": "hunter2"})
        yield running


def vault_client(store: Store, token: str = ADMIN_TOKEN, node: int = 0) -> Any:
    return hvac.Client(store.cluster.url(node), token, verify=str(store.certificate))


def vault_variables(store: Store) -> dict[str, str]:
    return {"VAULT_ADDR": store.cluster.url(0), "VAULT_CACERT": str(store.certificate)}


def sign_for_both_methods(key_id: str) -> str:
    return signer(key_id).sign(**pod_claims() | {"sub": SUBJECT})


wait_until = partial(until_blocking, timeout_s=60, poll_s=0.1)


def test_hvac_logs_in_renews_and_revokes_through_the_replica(store: Store) -> None:
    admin = vault_client(store)
    admin.sys.enable_auth_method("approle")
    admin.auth.approle.create_or_update_approle(
        "web", token_policies=["default", "user"], token_ttl="1h"
    )
    role_id = admin.auth.approle.read_role_id("web")["data"]["role_id"]
    secret_id = admin.auth.approle.generate_secret_id("web", {"host": "a"})["data"]["secret_id"]

    machine = vault_client(store, "", node=1)
    with pytest.raises(hvac.exceptions.InvalidRequest, match="invalid role or secret ID"):
        machine.auth.approle.login(role_id, "wrong")
    auth = machine.auth.approle.login(role_id, secret_id)["auth"]
    assert (auth["policies"], auth["lease_duration"]) == (["user"], 3600)
    assert auth["metadata"] == {"host": "a", "role_name": "web"}
    assert machine.auth.token.renew_self("2h")["auth"]["lease_duration"] > 3600
    with pytest.raises(hvac.exceptions.InvalidRequest, match="subset"):
        machine.auth.token.create(policies=["admin"])
    child = vault_client(store, machine.auth.token.create()["auth"]["client_token"])
    assert child.sys.get_capabilities(["secret/data/app/db"])["capabilities"] == ["read"]
    machine.auth.token.revoke_self()
    assert (machine.is_authenticated(), child.is_authenticated()) == (False, False)


def test_hvac_manages_and_uses_the_jwt_method(store: Store) -> None:
    admin, job, mount = vault_client(store), vault_client(store, "", node=1), {"path": "hvac-jwt"}
    admin.sys.enable_auth_method("jwt", **mount)
    api = admin.auth.jwt
    api.configure(jwt_validation_pubkeys=[signer().pem], default_role="ci", **mount)
    assert api.read_config(**mount)["data"]["default_role"] == "ci"
    api.create_role("ci", allowed_redirect_uris=[], **ROLE, **mount)
    assert api.read_role("ci", **mount)["data"].items() >= ROLE.items()
    assert api.list_roles(**mount)["data"]["keys"] == ["ci"]

    with pytest.raises(hvac.exceptions.InvalidRequest, match="sub"):
        job.auth.jwt.jwt_login("ci", signer().sign(sub="other"), **mount)
    job.auth.jwt.jwt_login("ci", signer().sign(), **mount)
    assert job.read("secret/data/app/db")["data"]["data"] == {"password": "hunter2"}
    api.delete_role("ci", **mount)
    assert not job.is_authenticated()


def test_hvac_manages_and_uses_the_kubernetes_method(store: Store) -> None:
    admin, pod = vault_client(store), vault_client(store, "", node=1)
    admin.sys.enable_auth_method("kubernetes", path="hvac-pods")
    api, mount = admin.auth.kubernetes, {"mount_point": "hvac-pods"}
    with running_issuer() as issuer:
        api.configure(issuer.url, token_reviewer_jwt="reviewer", **mount)
        assert api.read_config(**mount)["kubernetes_host"] == issuer.url
        api.create_role("web", ["web"], ["shop"], policies=["user"], audience=AUDIENCE, **mount)
        assert api.read_role("web", **mount).items() >= POD_ROLE.items()
        assert api.list_roles(**mount)["keys"] == ["web"]

        with pytest.raises(hvac.exceptions.Forbidden, match="namespace"):
            pod.auth.kubernetes.login("web", signer().sign(**pod_claims("blog")), **mount)
        pod.auth.kubernetes.login("web", signer().sign(**pod_claims()), **mount)
        assert pod.read("secret/data/app/db")["data"]["data"] == {"password": "hunter2"}
        api.delete_role("web", **mount)
        assert not pod.is_authenticated()
        admin.sys.disable_auth_method("hvac-pods")


def test_credentials_from_vault_can_be_kept(store: Store) -> None:
    approle, secret_id = vault_client(store).auth.approle, "0bd5b3e2-9c1a-4f6e-8d27-5a4c1e7f9b30"
    approle.create_or_update_approle("moved", token_policies=["user"])
    first_role_id = approle.read_role_id("moved")["data"]["role_id"]
    approle.update_role_id("moved", "role-id-from-vault")
    approle.create_custom_secret_id("moved", secret_id)
    assert vault_client(store, "").auth.approle.login("role-id-from-vault", secret_id)["auth"]
    with pytest.raises(hvac.exceptions.InvalidRequest):
        vault_client(store, "").auth.approle.login(first_role_id, secret_id)
    with pytest.raises(hvac.exceptions.InvalidRequest):
        approle.create_custom_secret_id("moved", "guessable")


@pytest.mark.parametrize(
    ("path", "body", "name"),
    [
        ("auth/kubernetes/login", {"role": "web", "jwt": "a.b.c"}, "Kubernetes"),
        ("auth/jwt/login", {"role": "web", "jwt": "a.b.c"}, "JWT"),
        ("auth/clusters/prod/login", {"role": "web", "jwt": "a.b.c"}, "Kubernetes and JWT"),
        ("auth/machines/login", {"role_id": "a", "secret_id": "b"}, "at auth/approle"),
        ("auth/userpass/login/ana", {"password": "x"}, "userpass"),
        ("sys/auth/sso", {"type": "oidc"}, "OIDC"),
        ("auth/approle/role/open", {"bind_secret_id": False}, "bind_secret_id"),
        ("auth/approle/role/open", {"token_bound_cidrs": "10.0.0.0/8"}, "token_bound_cidrs"),
        ("auth/token/create", {"no_parent": True}, "no_parent"),
    ],
)
def test_unsupported_feature_is_refused_by_name(
    store: Store, path: str, body: Any, name: str
) -> None:
    result = store.send("POST", f"/v1/{path}", body, "" if "/login" in path else ADMIN_TOKEN)
    assert result.status == 400
    assert name in result.json["errors"][0]


def test_mounts_read_back_as_they_were_configured(store: Store) -> None:
    system = vault_client(store).sys
    system.enable_secrets_engine("kv-v2", path="tuned/prod")
    for description in ("", "Production"):
        assert system.list_mounted_secrets_engines()["tuned/prod/"]["description"] == description
        system.tune_mount_configuration("tuned/prod", description="Production")
    for path, options in (("tuned/other", None), ("tuned/prod", {"version": "1"})):
        with pytest.raises(hvac.exceptions.InvalidRequest):
            system.tune_mount_configuration(path, options=options)

    assert store.send("GET", "/v1/sys/mounts/auth/approle").json["data"]["type"] == "approle"
    assert system.read_auth_method_tuning("approle")["data"]["token_type"] == "default-service"
    store.client().put_approle("in-use", "user")
    with pytest.raises(hvac.exceptions.InvalidRequest, match="delete its AppRoles first"):
        system.disable_auth_method("approle")
    with pytest.raises(hvac.exceptions.InvalidRequest, match="no settings"):
        system.tune_auth_method("approle", max_lease_ttl="1h")


def test_value_keeps_its_type_when_written_back(store: Store) -> None:
    native, kv = store.client(), vault_client(store).secrets.kv.v2
    for value in ("text", {"user": "ana"}, 7, {"value": "an object"}):
        native.set("typed", value)
    for version in (1, 2, 3, 4, 1):  # This is what `vault kv rollback` does.
        secret = kv.read_secret_version("typed", version, raise_on_deleted_version=True)
        kv.create_or_update_secret("typed", secret["data"]["data"])
        assert native.get("typed").value == native.get("typed", version=version).value
    store.send("PATCH", "/v1/secret/data/typed", {"data": {"value": "patched"}})
    assert native.get("typed").value == "patched"
    store.send("PATCH", "/v1/secret/data/typed", {"data": {"user": "ana"}})
    assert native.get("typed").value == {"value": "patched", "user": "ana"}
    kv.create_or_update_secret("new", {"value": "x"})
    assert native.get("new").value == {"value": "x"}


def test_keys_with_stray_slashes_do_not_break_a_walk(store: Store) -> None:
    for key in ("/walk/a", "walk//b", "walk/c/", "walk/./d", "walk/e/f"):
        store.client().set(key, "x")
    kv = vault_client(store).secrets.kv.v2
    assert "/" not in kv.list_secrets("")["data"]["keys"]
    listing = kv.list_secrets("walk")
    assert (listing["data"]["keys"], bool(listing["warnings"])) == (["e/"], True)
    for path in ("d/y/", "d//y", "d/./y"):
        assert store.send("POST", f"/v1/secret/data/{path}", {"data": {}}).status == 400


def test_responses_have_vaults_meaning(store: Store) -> None:
    assert store.send("GET", "/v1/sys/health?standbycode=299", node=1).status == 299
    assert store.send("GET", "/v1/sys/health?activecode=99").status == 400
    assert vault_client(store).auth.token.lookup_self()["data"]["ttl"] > 365 * 86_400


@needs_vault
def test_agent_logs_in_once_and_renews(store: Store, tmp_path: Path) -> None:
    store.client().put_approle("agent", "user", token_ttl=6)
    credentials = store.client().create_secret_id("agent", uses=1)
    (tmp_path / "role_id").write_text(credentials.role_id)
    (tmp_path / "secret_id").write_text(credentials.secret_id + "\n")
    files = 'role_id_file_path = "role_id", secret_id_file_path = "secret_id"'
    (tmp_path / "agent.hcl").write_text(AGENT_CONFIG % ("approle", "approle", files))

    def actions() -> list[str]:
        return [entry["action"] for entry in store.audit_entries("approle-agent")]

    with running_program(tmp_path, VAULT, "agent", "-config=agent.hcl", **vault_variables(store)):
        wait_until(lambda: actions().count("vault/renew_self") >= 2)
        wait_until((tmp_path / "password").exists)
    assert (tmp_path / "password").read_text() == "hunter2"
    assert actions().count("vault/login") == 1


@needs_vault
@pytest.mark.parametrize("method", JWT_METHODS)
def test_command_manages_and_uses_a_jwt_mount(store: Store, tmp_path: Path, method: str) -> None:
    def vault(command: str, token: str = ADMIN_TOKEN) -> str:
        return run_vault(tmp_path, *command.split(), VAULT_TOKEN=token, **vault_variables(store))

    mount, (keys_field, role) = f"command/{method}", JWT_METHODS[method]
    (tmp_path / "key.pem").write_text(signer("first").pem)
    (tmp_path / "role.json").write_text(json.dumps(role))
    (tmp_path / "jwt").write_text(sign_for_both_methods("first") + "\n")
    vault(f"auth enable -path={mount} {method}")
    vault(f"auth tune -description=Tuned {mount}")
    listed = json.loads(vault("auth list -format=json"))[f"{mount}/"]
    assert (listed["type"], listed["description"]) == (method, "Tuned")
    vault(f"write auth/{mount}/config {keys_field}=@key.pem")
    vault(f"write auth/{mount}/role/ci @role.json")
    vault(f"write auth/{mount}/role/ci ttl=10m token_num_uses=9")
    assert vault(f"read -field=token_ttl auth/{mount}/role/ci") == "600"
    assert json.loads(vault(f"list -format=json auth/{mount}/role")) == ["ci"]

    token = vault(f"write -field=token auth/{mount}/login role=ci jwt=@jwt", token="")
    assert vault("kv get -field=password secret/app/db", token) == "hunter2"
    vault(f"auth disable {mount}")
    assert mount not in vault("auth list -detailed")
    assert not vault_client(store, token).is_authenticated()


@needs_vault
@pytest.mark.parametrize(("method", "option"), [("jwt", "path"), ("kubernetes", "token_path")])
def test_agent_logs_in_with_the_new_jwt_after_a_revocation(
    store: Store, tmp_path: Path, method: str, option: str
) -> None:
    admin, mount, (keys_field, role) = vault_client(store), f"agent-{method}", JWT_METHODS[method]
    admin.sys.enable_auth_method(method, path=mount)
    admin.write_data(f"auth/{mount}/role/ci", data={**role, "token_ttl": 6})
    settings = f'role = "ci", {option} = "jwt", remove_jwt_after_reading = false'
    (tmp_path / "agent.hcl").write_text(AGENT_CONFIG % (method, mount, settings))

    def rotate_key(key_id: str) -> None:
        admin.write_data(f"auth/{mount}/config", data={keys_field: signer(key_id).pem})
        (tmp_path / "jwt").write_text(sign_for_both_methods(key_id))

    def has_valid_token() -> bool:
        sink = tmp_path / "token"
        return sink.exists() and vault_client(store, sink.read_text()).is_authenticated()

    rotate_key("first")
    with running_program(tmp_path, VAULT, "agent", "-config=agent.hcl", **vault_variables(store)):
        wait_until(lambda: has_valid_token() and (tmp_path / "password").exists())
        first_token = (tmp_path / "token").read_text()
        rotate_key("second")  # The first JWT can no longer log in.
        assert store.command("token", "revoke", f"jwt:{mount}/ci").exit_code == 0
        assert not vault_client(store, first_token).is_authenticated()
        wait_until(has_valid_token)
    assert (tmp_path / "password").read_text() == "hunter2"


@needs_terraform
@pytest.mark.skipif(PLUGIN_DIR is None, reason="TF_PLUGIN_DIR is not set")
def test_terraform_provider_works_with_default_settings(store: Store, tmp_path: Path) -> None:
    def terraform(*args: str, token: str = "") -> str:
        return run_terraform(tmp_path, *args, VAULT_TOKEN=token, **vault_variables(store))

    store.client().put_approle("terraform", "user")
    credentials = store.client().create_secret_id("terraform")
    login = PROVIDER_LOGIN % (credentials.role_id, credentials.secret_id)
    (tmp_path / "versions.tf").write_text(PROVIDER_SOURCE)
    terraform("init", f"-plugin-dir={PLUGIN_DIR}")
    for config, token in (
        (PROVIDER_CONFIG % "", USER_TOKEN),
        (PROVIDER_CONFIG % login, ""),
        (PROVIDER_CONFIG % "" + PROVIDER_RESOURCES, ADMIN_TOKEN),
    ):
        (tmp_path / "main.tf").write_text(config)
        terraform("apply", "-auto-approve", token=token)
        state = json.loads((tmp_path / "terraform.tfstate").read_text())
        assert state["outputs"]["password"]["value"] == "hunter2"
    terraform("plan", "-detailed-exitcode", token=ADMIN_TOKEN)  # It exits with 2 on any drift.
    assert store.client().get("managed").value == {"a": "b"}
    for name in set(store.client().approles()) - {"managed"}:  # They keep the method in use.
        store.client().delete_approle(name)
    terraform("destroy", "-auto-approve", token=ADMIN_TOKEN)
    assert "managed" not in store.client().approles()


def test_malformed_fields_never_cause_a_server_error(store: Store) -> None:
    role = "auth/approle/role/malformed"
    assert store.send("POST", f"/v1/{role}", {"token_policies": "user"}).status == 204
    fields_by_path = {
        "auth/token/create": "policies meta ttl period num_uses display_name type renewable",
        "auth/token/renew": "token increment",
        "auth/token/revoke-accessor": "accessor",
        "auth/approle/login": "role_id secret_id",
        role: "token_policies token_ttl token_num_uses role_id secret_id_ttl",
        f"{role}/custom-secret-id": "secret_id metadata ttl num_uses",
        f"{role}/secret-id/lookup": "secret_id secret_id_accessor",
        "sys/capabilities-self": "paths",
    }
    values = [
        None,
        True,
        -1,
        1e300,
        10**30,
        "",
        "\0\n",
        "x" * 600,
        "\ud800",
        [],
        ["A/.."],
        {"": []},
    ]
    for path, fields in fields_by_path.items():
        bodies = [{field: value} for field in fields.split() for value in values]
        for body in (*bodies, b"null", b"[]", b"{", b"\xff"):
            assert store.send("POST", f"/v1/{path}", body).status < 500, (path, body)
