"""Tokens and certificates in the real services: reloading, and the `dev` command."""

import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from nodekit.config.tls import client_context
from scripts.tests.manual_pages import shell_commands
from scripts.tests.releases import MAIN_FILES
from scripts.tests.sandbox import ROOT, free_port_base
from testkit.cluster import (
    Cluster,
    HttpClient,
    NodeProcess,
    NodeView,
    Reply,
    until,
)
from testkit.fixtures.services import LAYOUTS

pytestmark = [
    pytest.mark.full,
    pytest.mark.cluster,
    pytest.mark.skipif(sys.platform == "win32", reason="requires bash and SIGHUP"),
    pytest.mark.parametrize("service", ["lock", "queue", "cache"]),
]
TLS_FLAGS = ("--tls_cert=node.crt", "--tls-key", "node.key", "--tls_ca=ca.crt")


def run_shell(service: str, commands: list[tuple[str, str]], directory: Path) -> None:
    """Run commands from a manual, with the service's command in place of `message-queue`."""
    program = shlex.join([sys.executable, "-m", LAYOUTS[service].package])
    script = "\n".join(command.replace("message-queue", program) for command, _ in commands)
    environment = {**os.environ, **import_path(service)}
    subprocess.run(["bash", "-ec", script], cwd=directory, env=environment, check=True)


def import_path(service: str) -> dict[str, str]:
    return {"PYTHONPATH": str((ROOT / MAIN_FILES[service]).parent)}


def single_node(service: str, root: Path, *flags: str, **options) -> Cluster:
    layout = LAYOUTS[service]

    def argv(view: NodeView) -> list[str]:
        own_flags = [flag for flag in layout.flags("one", view) if flag != "--peers="]
        return [sys.executable, str(ROOT / MAIN_FILES[service]), *own_flags, *flags]

    return Cluster(argv, 1, root=root, cwd=root, channels=layout.channels, **options)


async def test_node_follows_the_manuals_without_a_restart(service: str, tmp_path: Path) -> None:
    async def status_for(name: str) -> int | None:
        headers = {"Authorization": f"Bearer {(tmp_path / f'{name}.token').read_text().strip()}"}
        tls = client_context(tmp_path / "ca.crt")
        async with HttpClient.from_url(cluster.url(0), tls=tls, headers=headers) as client:
            reply = await client.get("/status")
        return reply.status if isinstance(reply, Reply) else None

    async def has_reloaded() -> bool:
        return await status_for("shop") == 401

    run_shell(service, shell_commands("deploy/machines.md", "Turn on TLS"), tmp_path)
    (tmp_path / "setup/node1").mkdir(parents=True)
    run_shell(service, shell_commands("deploy/machines.md", "Create a token"), tmp_path)
    flags = ("--tokens_file=setup/node1/tokens.json", *TLS_FLAGS)
    async with single_node(service, tmp_path, *flags, scheme="https") as cluster:
        assert await status_for("shop") == 200
        # A second run creates a new CA and certificate.
        run_shell(service, shell_commands("deploy/machines.md", "Turn on TLS"), tmp_path)
        run_shell(
            service, shell_commands("deploy/machines.md", "Revoke or replace a token"), tmp_path
        )
        os.kill(cluster.nodes[0].pid, signal.SIGHUP)
        await until(has_reloaded)
        assert await status_for("admin") == 200


async def test_dev_accepts_relative_paths_and_tls(service: str, tmp_path: Path) -> None:
    run_shell(service, shell_commands("deploy/machines.md", "Turn on TLS"), tmp_path)
    (tmp_path / "tokens.json").write_text("[]")
    package = LAYOUTS[service].package
    argv = [sys.executable, "-m", package, "dev", "--nodes=2", f"--port={free_port_base()}"]
    argv += ["--tokens_file", "tokens.json", *TLS_FLAGS]
    with NodeProcess(
        "dev", argv, log=tmp_path / "log", cwd=tmp_path, env=import_path(service)
    ) as dev:
        assert "https://" in await dev.wait_log(f"export {package.upper()}_URL=")
        assert str(tmp_path / "ca.crt") in dev.output()
        assert await dev.terminate() == 0
