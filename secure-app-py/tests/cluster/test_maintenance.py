"""A test that `vault agent` survives maintenance on the layout that `init` creates."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from store_support.cluster import DEADLINE_S, http_request, run_command
from store_support.hashicorp import VAULT, needs_vault, running_program
from store_support.initialized_pair import InitializedPair, initialized_pair
from testkit.cluster import Reply, until

pytestmark = [pytest.mark.cluster, pytest.mark.full]

AGENT_CONFIG = """
auto_auth {
  method "approle" {
    config = { role_id_file_path = "role_id", secret_id_file_path = "secret_id" }
  }
  sink "file" {
    config = { path = "token" }
  }
}
template_config {
  static_secret_render_interval = "1s"
}
template {
  contents    = "{{ with secret \\"secret/data/db\\" }}{{ .Data.data.password }}{{ end }}"
  destination = "password"
}
"""


@pytest.fixture
async def pair(tmp_path: Path) -> AsyncIterator[InitializedPair]:
    with initialized_pair(tmp_path) as running:
        await running.wait_failover_ready()
        yield running


async def send(pair: InitializedPair, method: str, path: str, body: Any = None) -> Any:
    """Repeat a request through the relay until it succeeds, and return the response's body."""
    replies: list[Reply] = []

    async def has_succeeded() -> bool:
        async with pair.client("relay") as client:
            replies.append(await http_request(client, method, path, body))
        return replies[-1].status == 200

    await until(has_succeeded)
    return replies[-1].json


def back_up(pair: InitializedPair) -> None:
    flags = "--id=b", "--master_key_file=master.key", "--out=backup", "--allow_stale"
    result = run_command(pair.root / "b", "backup", *flags)
    assert result.returncode == 0, result.stderr


def restore_on_b(pair: InitializedPair) -> None:
    """Stop everything, empty all data directories, and restore the backup on node b."""
    for name, process in pair.processes.items():
        process.kill()
        shutil.rmtree(pair.root / name / "data")
    flags = "--id=b", "--data_dir=data/b", "--master_key_file=master.key", "--from=backup"
    result = run_command(pair.root / "b", "restore", *flags)
    assert "secret IDs" in result.stdout, result.stderr
    pair.processes["witness"].start()


async def start_with_swapped_flags(pair: InitializedPair) -> None:
    for name, old, new in (("b", "--primary=", "--replica="), ("a", "--replica=", "--primary=")):
        process = pair.processes[name]
        process.argv = [argument.replace(old, new) for argument in process.argv]
        process.start()
    await pair.wait_failover_ready()


@needs_vault
async def test_agent_logs_in_again_after_a_revocation_and_a_restore(
    pair: InitializedPair, tmp_path: Path
) -> None:
    async def change_and_wait(password: str) -> None:
        await send(pair, "POST", "/set", {"key": "db", "value": {"password": password}})
        path = tmp_path / "password"
        await until(
            lambda: path.exists() and path.read_text() == password, timeout_s=3 * DEADLINE_S
        )

    async def exceed_the_rate_limit() -> None:
        """Send invalid tokens from the relay's address, as other agents would."""
        async with pair.client("relay") as client:
            while True:
                await client.request("GET", "/v1/secret/data/db", headers={"X-Vault-Token": "old"})
                await asyncio.sleep(0.05)

    await send(pair, "PUT", "/approles/agent", {"roles": ["user"]})
    issued = await send(pair, "POST", "/approles/agent/secret-ids", {})
    back_up(pair)
    for name in ("role_id", "secret_id"):
        (tmp_path / name).write_text(issued[name])
    (tmp_path / "agent.hcl").write_text(AGENT_CONFIG)
    variables = {"VAULT_ADDR": pair.urls["relay"], "VAULT_CACERT": str(pair.certificates)}
    async with asyncio.TaskGroup() as group:
        other_agents = group.create_task(exceed_the_rate_limit())
        with running_program(tmp_path, VAULT, "agent", "-config=agent.hcl", **variables):
            await change_and_wait("first")
            await send(pair, "DELETE", "/tokens", {"accessor": "approle:agent"})
            await change_and_wait("after the revocation")
            restore_on_b(pair)
            await start_with_swapped_flags(pair)
            await change_and_wait("after the restore")
        other_agents.cancel()
