"""Tests of the real Terraform while the primary fails, with the setup from the manual.

Terraform keeps its default retry settings, and knows the address of only one process.
"""

import asyncio
import json
import sys
from functools import partial
from pathlib import Path

import pytest

from store_support.hashicorp import http_backend_variables, needs_terraform, run_terraform
from store_support.initialized_pair import initialized_pair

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


@pytest.mark.skipif(sys.platform == "win32", reason="freezes a node with SIGSTOP")
async def test_apply_survives_a_failover(tmp_path: Path) -> None:
    (tmp_path / "main.tf").write_text(CONFIG)
    with initialized_pair(tmp_path) as pair:
        # In the second round, the replica is the former primary that has returned.
        for uses_relay, signal_name in ((True, "STOP"), (False, "KILL")):
            primary, replica = await pair.wait_failover_ready()
            address = pair.urls["relay" if uses_relay else replica] + "/terraform/prod"
            variables = http_backend_variables(address, pair.token, pair.certificates)
            terraform = partial(asyncio.to_thread, run_terraform, tmp_path, **variables)
            command = f"kill -{signal_name} {pair.processes[primary].pid}"
            await terraform("init", "-reconfigure")
            await terraform("apply", "-auto-approve", f"-var=command={command}")
            state = json.loads(await terraform("state", "pull"))
            assert state["outputs"]["command"]["value"] == command
            if signal_name == "STOP":
                pair.processes[primary].resume()
