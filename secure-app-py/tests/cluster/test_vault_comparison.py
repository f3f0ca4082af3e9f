"""Sends the same seeded calls to a real Vault and to the store, and compares the responses.

The test is skipped unless `vault` or `bao` is installed. Set `VAULT_SEEDS` to run more seeds.
`normalize` removes only the differences that are listed in docs/coming-from-vault.md or in the
reference, docs/vault-reference.md.
"""

import json
import os
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import pytest

from store_support.hashicorp import ROOT_TOKEN, RealVault, needs_vault, running_vault
from store_support.shared_pair import ADMIN_TOKEN, HttpResult, Store, running_store
from store_support.vault_calls import Call, CallGenerator
from store_support.vault_responses import differences, normalize_fields

pytestmark = [pytest.mark.cluster, pytest.mark.full, needs_vault]

SEEDS = int(os.environ.get("VAULT_SEEDS", "3"))
CALLS_PER_SEED = 300
# The same permissions, as the store's verbs and as Vault's capabilities on each KV endpoint.
WRITE = ["read", "create", "update", "patch"]
POLICIES = {
    "reader": (
        ["read", "list"],
        {"data": ["read"], "subkeys": ["read"], "metadata": ["read", "list"]},
    ),
    "writer": (["read", "write"], {"data": WRITE, "subkeys": ["read"], "metadata": ["read"]}),
}
CREDENTIAL_FIELDS = {"client_token": "token", "accessor": "accessor"}
SECRET_ID_FIELDS = ("secret_id", "secret_id_accessor")
MOUNT_FIELDS = ("type", "options", "local", "seal_wrap")
HEALTH_FIELDS = ("initialized", "sealed", "standby", "performance_standby")


class Server:
    """One of the two servers, with the credentials that it has returned so far."""

    def __init__(self, send: Callable[..., HttpResult], admin_token: str) -> None:
        self._send = send
        self._credentials = defaultdict[str, list[str]](list, token=[admin_token], accessor=["-"])

    def call(self, call: Call) -> HttpResult:
        """Send a call, and return the response with placeholders instead of credentials."""
        body, token = json.loads(
            re.sub(r"\$([a-z_]+)(\d+)", self._resolve, json.dumps([call.body, call.token]))
        )
        status, response = self._send(call.method, f"/v1/{call.path}", body, token)
        if status == 200 and call.path.endswith(("/create", "/login")):
            for field, kind in CREDENTIAL_FIELDS.items():
                self._credentials[kind].append(response["auth"][field])
        elif status == 200 and call.path.endswith("/secret-id"):
            for field in SECRET_ID_FIELDS:
                self._credentials[field].append(response["data"][field])
        text = json.dumps(response)
        for kind, credentials in self._credentials.items():
            for number, credential in enumerate(credentials):
                text = text.replace(f'"{credential}"', f'"${kind}{number}"')
        return HttpResult(status, json.loads(text))

    def _resolve(self, placeholder: re.Match[str]) -> str:
        credentials, number = self._credentials[placeholder[1]], int(placeholder[2])
        return credentials[number] if number < len(credentials) else "unknown"


def normalize(call: Call, result: HttpResult) -> dict[str, Any]:
    """Remove the documented differences from a response."""
    status, body = result
    if status == 429:  # The store limits the rate of invalid credentials.
        status = 400 if call.path.endswith("/login") else 403
    # Vault has several statuses for an AppRole or a secret ID accessor that does not exist.
    is_unknown_accessor = (call.path.rpartition("/secret-id-accessor/")[2], status) in (
        ("lookup", 204),
        ("destroy", 403),
    )
    if is_unknown_accessor or (status == 500 and "/secret-id" in call.path):
        status = 404
    if status >= 400:  # Errors are worded differently. Only a deleted version comes with data.
        return {
            "status": status,
            "body": normalize_fields((body or {}).get("data")) if "/data/" in call.path else None,
        }
    if call.path.startswith("sys/health"):
        body = select(body, HEALTH_FIELDS)
    elif call.method == "GET" and call.path == "sys/mounts":
        body = {
            path: select(mount, MOUNT_FIELDS)
            for path, mount in body["data"].items()
            if mount["type"] == "kv" and body[path] == mount
        }
    elif call.method == "GET" and call.path.startswith("sys/"):
        body = select(
            body["data"], (*MOUNT_FIELDS, "path") if "/ui/" in call.path else MOUNT_FIELDS
        )
    elif "/renew" in call.path:  # Vault reports the original number of uses.
        del body["auth"]["num_uses"]
    return {"status": status, "body": normalize_fields(body)}


def select(fields: dict[str, Any], names: Iterable[str]) -> dict[str, Any]:
    return {name: fields[name] for name in names}


@pytest.fixture(scope="module")
def vault(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealVault]:
    with running_vault(tmp_path_factory.mktemp("real-vault")) as server:
        for role, (_, endpoints) in POLICIES.items():
            paths = {
                f"{mount}/{endpoint}/*": {"capabilities": capabilities}
                for endpoint, capabilities in endpoints.items()
                for mount in ("secret", "+/prod")
            }
            paths["auth/token/create"] = {"capabilities": ["update"]}
            policy = {"policy": json.dumps({"path": paths})}
            assert server.send("PUT", f"/v1/sys/policies/acl/{role}", policy).status == 204
        assert server.send("POST", "/v1/sys/auth/approle", {"type": "approle"}).status == 204
        yield server


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with running_store(tmp_path_factory.mktemp("compared")) as running:
        for role, (verbs, _) in POLICIES.items():
            running.client().put_policy(role, [{"pattern": "*", "verbs": verbs}])
        yield running


@pytest.mark.parametrize("seed", range(SEEDS))
def test_responses_match_vaults(vault: RealVault, store: Store, seed: int) -> None:
    real, ours = Server(vault.send, ROOT_TOKEN), Server(store.send, ADMIN_TOKEN)
    for number, call in enumerate(CallGenerator(seed).generate(CALLS_PER_SEED)):
        expected, actual = real.call(call), ours.call(call)
        if number == 0:
            vault.wait_for_mount(call.path.removeprefix("sys/mounts/"))
        found = list(differences("", normalize(call, expected), normalize(call, actual)))
        assert not found, f"call {number}: {call}"
