"""Tests of the real Terraform while the primary fails, with the setup from the manual."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import pytest

from store_support.cluster import DEADLINE_S
from store_support.hashicorp import TERRAFORM, isolated_environment, needs_terraform
from store_support.initialized_pair import InitializedPair, initialized_pair

pytestmark = [pytest.mark.cluster, pytest.mark.full, needs_terraform]

# The command runs while Terraform holds the lock, just before it saves the state.
CONFIG = """
terraform {
  backend "http" {}
}
variable "command" {}
resource "terraform_data" "fault" {
  triggers_replace = var.command
  provisioner "local-exec" {
    command = var.command
  }
}
output "command" {
  value = var.command
}
"""


async def run_terraform(directory: Path, pair: InitializedPair, name: str, *args: str) -> str:
    """Run Terraform with its default retry settings and the address of one process."""
    address = f"{pair.urls[name]}/terraform/prod"
    environment = isolated_environment(
        directory,
        TF_HTTP_ADDRESS=address,
        TF_HTTP_LOCK_ADDRESS=address,
        TF_HTTP_UNLOCK_ADDRESS=address,
        TF_HTTP_USERNAME="terraform",
        TF_HTTP_PASSWORD=pair.token,
        TF_HTTP_CLIENT_CA_CERTIFICATE_PEM=pair.certificates.read_text(),
    )
    result = await asyncio.to_thread(
        subprocess.run,
        [str(TERRAFORM), *args],
        cwd=directory,
        env=environment,
        capture_output=True,
        text=True,
        timeout=6 * DEADLINE_S,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.skipif(sys.platform == "win32", reason="freezes a node with SIGSTOP")
async def test_apply_survives_a_failover(tmp_path: Path) -> None:
    (tmp_path / "main.tf").write_text(CONFIG)
    with initialized_pair(tmp_path) as pair:
        # In the second round, the replica is the former primary that has returned.
        for uses_relay, signal_name in ((True, "STOP"), (False, "KILL")):
            primary, replica = await pair.wait_failover_ready()
            name = "relay" if uses_relay else replica
            command = f"kill -{signal_name} {pair.processes[primary].pid}"
            await run_terraform(tmp_path, pair, name, "init", "-reconfigure")
            variable = f"-var=command={command}"
            await run_terraform(tmp_path, pair, name, "apply", "-auto-approve", variable)
            state = json.loads(await run_terraform(tmp_path, pair, name, "state", "pull"))
            assert state["outputs"]["command"]["value"] == command
            if signal_name == "STOP":
                pair.processes[primary].resume()
