"""Tests of Terraform states that exceed the size of an ordinary value."""

import asyncio
import base64
import json
import random
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from secure_store.cli.common import NodeOptions
from secure_store.client import SecureClient, Trust
from secure_store.core.internal_keys import INTERNAL_PREFIX
from secure_store.storage.database.database import Database
from secure_store.vault.terraform import MAX_STATE_BYTES
from store_support.cluster import DEADLINE_S, make_pair, run_command
from store_support.hashicorp import http_backend_variables, needs_terraform, run_terraform
from store_support.shared_pair import ADMIN_TOKEN, USER_TOKEN, Store, running_store
from testkit.cluster import Reply, until

pytestmark = [pytest.mark.cluster, pytest.mark.full]

MIB = 1 << 20
TERRAFORM_CONFIG = """
terraform {
  backend "http" {}
}
output "data" {
  value     = file("data")
  sensitive = true
}
"""


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    (tmp_path / "pair").mkdir()
    with running_store(tmp_path / "pair", "--replication=available") as running:
        yield running


def random_text(size: int) -> str:
    """Return text that hardly compresses."""
    return base64.b64encode(random.Random(size).randbytes(size)).decode()[:size]


def make_state(size: int, serial: int = 1) -> dict[str, Any]:
    """Return a state whose JSON text has exactly `size` bytes."""
    state = {"version": 4, "serial": serial, "data": ""}
    return {**state, "data": random_text(size - len(json.dumps(state)))}


def count_internal_keys(store: Store, node_id: str) -> int:
    data_dir, keyring = NodeOptions(None, str(store.cluster.root / "data" / node_id), None).open()
    with closing(Database(data_dir / "store.db", keyring)) as database:
        return sum(key.startswith(INTERNAL_PREFIX) for key, _ in database.keys_from("", 10_000))


def test_largest_state_survives_the_loss_of_the_primary(store: Store) -> None:
    state = make_state(MAX_STATE_BYTES)
    assert store.send("POST", "/terraform/big", state, node=1).status == 200
    # If the replica's disk was slow, the primary has acknowledged the end of the state alone.
    asyncio.run(store.cluster.wait_linked())
    store.cluster.kill(0)
    assert store.send("POST", "/admin/promote", {"force": True}, node=1).status == 200
    is_intact = store.send("GET", "/terraform/big", node=1) == (200, state)
    assert is_intact  # A comparison inside the assertion would print 32 MiB.


def test_rejected_state_leaves_the_stored_one_unchanged(store: Store) -> None:
    small, large = make_state(100), make_state(2 * MIB)
    assert store.send("POST", "/terraform/guarded", small).status == 200
    for body, token, status in (
        (large, USER_TOKEN, 403),
        ({"data": large["data"]}, ADMIN_TOKEN, 400),
        (json.dumps(large).encode()[:-1], ADMIN_TOKEN, 400),
        (json.dumps(large).encode()[:-2] + b'\xff"}', ADMIN_TOKEN, 400),
        (make_state(MAX_STATE_BYTES + 1), ADMIN_TOKEN, 413),
    ):
        assert store.send("POST", "/terraform/guarded", body, token).status == status
    assert store.send("LOCK", "/terraform/guarded", {"ID": "holder"}).status == 200
    assert store.send("POST", "/terraform/guarded?ID=other", large).status == 423
    assert store.send("GET", "/terraform/guarded") == (200, small)


def test_large_versions_behave_like_others_and_free_their_space(store: Store) -> None:
    client, states = store.client(), [make_state(2 * MIB, serial) for serial in (1, 2)]
    for state in states:
        assert store.send("POST", "/terraform/prod", state).status == 200
    assert list(client.list()) == ["terraform/prod"]
    assert [client.get("terraform/prod", version=n).value for n in (1, 2)] == states
    assert store.send("GET", "/v1/secret/data/terraform/prod").json["data"]["data"] == states[1]

    def wait_for_internal_keys(is_expected: Any) -> None:
        deadline = time.monotonic() + 3 * DEADLINE_S
        while not all(is_expected(count_internal_keys(store, n)) for n in ("nodeA", "nodeB")):
            assert time.monotonic() < deadline
            time.sleep(0.1)

    keys_per_state = 14  # Thirteen chunks, and the key that tracks them.
    wait_for_internal_keys(lambda count: count == 2 * keys_per_state)
    client.destroy("terraform/prod", version=1)
    client.delete("terraform/prod")
    wait_for_internal_keys(lambda count: count == keys_per_state)
    client.undelete("terraform/prod")
    assert store.send("GET", "/terraform/prod") == (200, states[1])


@needs_terraform
def test_terraform_keeps_working_after_a_promotion(store: Store, tmp_path: Path) -> None:
    address = f"{store.cluster.url(0)}/terraform/real"
    variables = http_backend_variables(address, ADMIN_TOKEN, store.certificate)

    def terraform(*args: str) -> None:
        run_terraform(tmp_path, *args, **variables)

    (tmp_path / "main.tf").write_text(TERRAFORM_CONFIG)
    (tmp_path / "data").write_text(random_text(3 * MIB))
    terraform("init")
    terraform("apply", "-auto-approve")
    assert store.send("POST", "/admin/promote", node=1).status == 200
    asyncio.run(store.cluster.wait_linked(1))
    terraform("plan", "-detailed-exitcode")  # It exits with 2 if the state is lost.
    (tmp_path / "data").write_text(text := random_text(4 * MIB))
    terraform("apply", "-auto-approve")
    is_stored = store.client().get("terraform/real").value["outputs"]["data"]["value"] == text
    assert is_stored


@needs_terraform
def test_terraform_saves_a_deeply_nested_state(store: Store, tmp_path: Path) -> None:
    address = f"{store.cluster.url(0)}/terraform/deep"
    variables = http_backend_variables(address, ADMIN_TOKEN, store.certificate)
    nested = "{ properties = " * 40 + "1e400" + " }" * 40
    (tmp_path / "main.tf").write_text(
        'terraform {\n  backend "http" {}\n}\n'
        f'resource "terraform_data" "deep" {{\n  input = {nested}\n}}\n'
    )
    run_terraform(tmp_path, "init", **variables)
    run_terraform(tmp_path, "apply", "-auto-approve", **variables)
    run_terraform(tmp_path, "plan", "-detailed-exitcode", **variables)
    state = store.send("GET", "/terraform/deep").json
    assert store.client().get("terraform/deep").value == state
    assert store.send("GET", "/v1/secret/data/terraform/deep").json["data"]["data"] == state


def test_vault_api_lists_the_field_names_of_a_deep_state(store: Store) -> None:
    state = b'{"version":4,"a":%s1e400%s}' % (b'{"a":' * 2000, b"}" * 2000)
    assert store.send("POST", "/terraform/deep", state).status == 200
    path = "/v1/secret/subkeys/terraform/deep"
    assert store.send("GET", path).status == 400
    names = store.send("GET", f"{path}?depth=2").json["data"]["subkeys"]
    assert names == {"version": None, "a": {"a": None}}


def test_quarantine_prints_a_lost_large_state(store: Store) -> None:
    cluster, state = store.cluster, make_state(2 * MIB)
    cluster.kill(1)
    asyncio.run(cluster.wait_unlinked())
    assert store.send("POST", "/terraform/lost", state).status == 200
    cluster.kill(0)
    cluster.start(1)

    async def is_promoted() -> bool:
        async with cluster.client(1) as client:
            reply = await client.post("/admin/promote", {"force": True})
        return isinstance(reply, Reply) and reply.status == 200

    asyncio.run(until(is_promoted))
    cluster.start(0)
    asyncio.run(cluster.wait_linked(1))
    [line] = run_command(cluster.root, "quarantine", "--id=nodeA").stdout.splitlines()
    is_recovered = json.loads(line)["value"] == state
    assert is_recovered


async def test_watch_reports_a_large_state_without_its_value(tmp_path: Path) -> None:
    async with make_pair(tmp_path) as cluster:
        store = Store(cluster)
        trust = Trust(cert=[store.certificate])
        async with SecureClient(cluster.url(0), ADMIN_TOKEN, tls=trust) as client:
            changes = client.watch()
            first_change = asyncio.ensure_future(anext(changes))
            while not first_change.done():  # The watch may not be open yet.
                await asyncio.to_thread(store.send, "POST", "/terraform/seen", make_state(2 * MIB))
            change = first_change.result()
            await changes.aclose()
    assert (change.kind, change.key, change.value) == ("set", "terraform/seen", None)
