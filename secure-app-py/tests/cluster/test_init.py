"""Tests of the `init` command. The printed commands must start a working pair."""

from __future__ import annotations

import asyncio
import shlex
import ssl
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from secure_store import SecureClient, Trust
from secure_store.transport.tls import certificate_hosts
from secure_store.vendor.nodekit.system.files import is_private
from store_support.cluster import DEADLINE_S, eventually, files_under, run_command
from testkit.cluster import HttpClient, NodeProcess, Reply, Reservation

pytestmark = [pytest.mark.cluster, pytest.mark.full]


@pytest.mark.skipif(sys.platform == "win32", reason="parses the commands as a POSIX shell does")
async def test_printed_commands_start_pair_that_fails_over(tmp_path: Path) -> None:
    with ExitStack() as stack:
        reservations = [Reservation() for _ in range(3)]
        for reservation in reservations:
            stack.callback(reservation.release)
        a, b, witness = (reservation.address for reservation in reservations)
        result = run_command(tmp_path, "init", a, b, "--witness", witness, "--out", "my setup")
        root = tmp_path / "my setup"
        token = (root / "client" / "ops.token").read_text().strip()
        assert token not in result.stdout
        secret_files = [p for p in files_under(root) if p.suffix in (".key", ".token", ".json")]
        assert all(map(is_private, secret_files))
        assert {p.name for p in (root / "witness").iterdir()} == {
            "README.txt",
            "node.crt",
            "node.key",
            "nodes.crt",
        }

        commands = [line for line in result.stdout.splitlines() if "--addr" in line]
        processes = {}
        for name, command in zip(("witness", "a", "b"), commands, strict=True):
            argv = [sys.executable, *shlex.split(command)[1:]]
            process = NodeProcess(name, argv, log=tmp_path / f"{name}.log", cwd=root / name)
            processes[name] = stack.enter_context(process)

        # Clients that treat the certificates as authorities, such as hvac, must accept both nodes.
        bundle = root / "client" / "nodes.crt"
        context = ssl.create_default_context(cafile=bundle)
        context.verify_flags &= ~ssl.VERIFY_X509_PARTIAL_CHAIN
        headers = {"Authorization": f"Bearer {token}"}

        async def is_ready(address: str) -> bool:
            async with HttpClient.from_url(
                f"https://{address}", tls=context, headers=headers
            ) as http:
                reply = await http.get("/status")
            return isinstance(reply, Reply) and reply.json["witness"]["failover_ready"]

        await asyncio.gather(eventually(lambda: is_ready(a)), eventually(lambda: is_ready(b)))
        async with SecureClient([a, b], token, tls=Trust(cert=bundle), timeout=DEADLINE_S) as store:
            await store.set("k", 1)
            processes["a"].kill()
            assert (await store.set("k", 2)).version == 2


def test_public_hosts_listen_on_all_interfaces(tmp_path: Path) -> None:
    output = run_command(tmp_path, "init", "https://store-a/", "2001:db8::2").stdout
    assert "--addr=0.0.0.0:8000 --advertise_url=https://store-a:8000" in output
    assert "--addr=[::]:8000" in output
    assert "--witness" not in output


def test_alias_is_valid_for_both_nodes_but_not_for_witness(tmp_path: Path) -> None:
    run_command(tmp_path, "init", "a", "b", "--witness", "c", "--alias", "store.example")
    has_alias = [
        "store.example" in certificate_hosts(tmp_path / "setup" / name / "node.crt")
        for name in ("a", "b", "witness")
    ]
    assert has_alias == [True, True, False]


@pytest.mark.parametrize(
    "arguments",
    [["a", "a"], ["a", "b", "--witness", "b:8000"], ["a", "0.0.0.0"], ["a:0", "b"], ["", "b"]],
)
def test_invalid_hosts_leave_nothing_behind(tmp_path: Path, arguments: list[str]) -> None:
    assert run_command(tmp_path, "init", *arguments).returncode == 2
    assert list(tmp_path.iterdir()) == []


def test_existing_setup_is_not_overwritten(tmp_path: Path) -> None:
    assert run_command(tmp_path, "init", "a", "b").returncode == 0
    contents = {path: path.read_bytes() for path in files_under(tmp_path)}
    assert run_command(tmp_path, "init", "a", "b").returncode == 2
    assert {path: path.read_bytes() for path in files_under(tmp_path)} == contents
