"""Tests of the `init` command. The printed commands must start a working pair."""

import sys
from pathlib import Path

import pytest

from secure_store import SecureClient, Trust
from secure_store.transport.tls import certificate_hosts
from secure_store.vendor.nodekit.system.files import is_private
from store_support.cluster import DEADLINE_S, files_under, http_get, http_request, run_command
from store_support.initialized_pair import initialized_pair

pytestmark = [pytest.mark.cluster, pytest.mark.full]


@pytest.mark.skipif(sys.platform == "win32", reason="parses the commands as a POSIX shell does")
async def test_printed_commands_start_pair_that_fails_over(tmp_path: Path) -> None:
    with initialized_pair(tmp_path) as pair:
        await pair.wait_failover_ready()
        assert pair.token not in pair.output
        assert pair.urls["relay"] in pair.output
        suffixes = (".key", ".token")
        secret_files = [p for p in files_under(pair.root) if p.suffix in suffixes]
        assert all(map(is_private, [*secret_files, *pair.root.glob("*/tokens.json")]))
        witness_files = {p.name for p in (pair.root / "witness").iterdir() if p.is_file()}
        systemd_files = {"install.sh", "witness.env", "secure-store-witness.service"}
        assert witness_files == {"README.txt", "node.crt", "node.key", "nodes.crt", *systemd_files}

        async with pair.client("relay") as browser:
            for origin, status in ((pair.urls["relay"], 200), ("https://other.example", 403)):
                body = {"key": "k", "value": 1}
                reply = await http_request(browser, "POST", "/set", body, Origin=origin)
                assert reply.status == status

        urls, trust = [pair.urls["a"], pair.urls["b"]], Trust(cert=pair.certificates)
        async with SecureClient(urls, pair.token, tls=trust, timeout=DEADLINE_S) as store:
            primary, replica = await pair.wait_failover_ready()
            pair.processes[primary].kill()
            assert (await store.set("k", 2)).version == 2
        async with pair.client("relay") as client:
            assert (await http_get(client, "/status")).json["id"] == replica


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


def test_relay_host_is_valid_for_both_nodes(tmp_path: Path) -> None:
    run_command(tmp_path, "init", "a", "b", "--witness", "c", "--relay_port", "8200")
    for name in ("a", "b"):
        assert "c" in certificate_hosts(tmp_path / "setup" / name / "node.crt")


@pytest.mark.parametrize(
    "arguments",
    [
        ["a", "a"],
        ["a", "b", "--witness", "b:8000"],
        ["a", "b", "c", "--witness=d"],
        ["a", "0.0.0.0"],
        ["a:0", "b"],
        ["", "b"],
        ["a", "b", "--relay_port=8200"],
        ["a", "b", "--witness=c", "--relay_port=8000"],
    ],
)
def test_invalid_hosts_leave_nothing_behind(tmp_path: Path, arguments: list[str]) -> None:
    assert run_command(tmp_path, "init", *arguments).returncode == 2
    assert list(tmp_path.iterdir()) == []


def test_existing_setup_is_not_overwritten(tmp_path: Path) -> None:
    assert run_command(tmp_path, "init", "a", "b").returncode == 0
    contents = {path: path.read_bytes() for path in files_under(tmp_path)}
    assert run_command(tmp_path, "init", "a", "b").returncode == 2
    assert {path: path.read_bytes() for path in files_under(tmp_path)} == contents
