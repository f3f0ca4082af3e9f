"""Tests of `init` that need no systemd. The secure store has further tests of its own."""

import os
import shlex
import ssl
import subprocess
import sys
from contextlib import ExitStack
from importlib import import_module

import pytest
from click.testing import CliRunner
from dotenv import dotenv_values

from nodekit.deployment.units import Unit
from nodekit.system.files import is_private
from scripts.tests.manual_pages import shell_commands
from scripts.tests.releases import MAIN_FILES
from scripts.tests.sandbox import ROOT
from testkit.cluster import HttpClient, NodeProcess, Reservation
from testkit.fixtures.services import LAYOUTS

SERVICES = ["lock", "queue", "cache"]
posix_only = pytest.mark.skipif(sys.platform == "win32", reason="uses POSIX paths and commands")


def init(service, directory, *hosts):
    main = import_module(f"{LAYOUTS[service].package}.cli.main").main
    return CliRunner().invoke(main, ["init", *hosts, f"--out={directory}"])


def read_arguments(directory):
    """Return the flags of the command in a node's README.txt."""
    command = (directory / "README.txt").read_text().splitlines()[-1]
    return [argument for argument in shlex.split(command) if argument.startswith("--")]


def read_environment(directory):
    """Return a node's variables, with its files in `directory` instead of below /etc."""
    variables = dotenv_values(directory / f"{directory.name}.env")
    return {
        name: str(directory / os.path.basename(value)) if value.startswith("/etc/") else value
        for name, value in variables.items()
    }


@posix_only
@pytest.mark.full
@pytest.mark.cluster
@pytest.mark.parametrize("service", SERVICES)
async def test_cluster_is_secure_and_its_secret_can_be_replaced(service, tmp_path):
    with ExitStack() as stack:
        reservations = [Reservation() for _ in range(3)]
        for reservation in reservations:
            stack.callback(reservation.release)
        root = tmp_path / "my setup"
        output = init(service, root, *(each.address for each in reservations)).output
        token = (root / "client/ops.token").read_text().strip()
        assert token not in output
        secret_files = [*root.glob("*/*.key"), *root.glob("*/*.secret"), *root.glob("*/*.token")]
        assert all(map(is_private, secret_files))
        directories, nodes = sorted(root.glob("node*")), []
        for directory in directories:  # The printed command and the variables must be equivalent.
            uses_flags = directory.name == "node1"
            flags = read_arguments(directory) if uses_flags else [f"--id={directory.name}"]
            node = NodeProcess(
                directory.name,
                [sys.executable, str(ROOT / MAIN_FILES[service]), *flags],
                log=tmp_path / directory.name,
                cwd=directory,
                env={} if uses_flags else read_environment(directory),
                fork=True,
            )
            nodes.append(stack.enter_context(node))
        tls = ssl.create_default_context(cafile=root / "client/ca.crt")
        urls = [f"https://{each.address}" for each in reservations]
        for node, url in zip(nodes, urls, strict=True):
            await node.wait_url(f"{url}/readyz", tls=tls)
        for headers, status in (({}, 401), ({"Authorization": f"Bearer {token}"}, 200)):
            async with HttpClient.from_url(urls[0], tls=tls, headers=headers) as client:
                assert (await client.get("/status")).status == status

        ((renew, _),) = shell_commands("deploy/machines.md", "Renew a certificate")
        host = reservations[0].address.partition(":")[0]
        run_shell(renew.replace("setup/", "").replace("DNS:host1", f"IP:{host}"), root)
        await nodes[0].wait_log("reloaded the TLS certificates")

        (create, _), (rename, _) = shell_commands(
            "deploy/machines.md", "Replace the cluster secret"
        )
        copy = "; for node in node?; do cp -p cluster.secret.next $node; done"
        run_shell(create + copy, root)
        for node in nodes:
            await node.wait_log("All peers have the next cluster secret")
        run_shell(rename, directories[0])
        await nodes[0].terminate()
        nodes[0].start()
        await nodes[0].wait_url(f"{urls[0]}/readyz", tls=tls)
        assert not any("secrets differ" in node.output() for node in nodes)


def run_shell(script, directory):
    subprocess.run(["sh", "-ec", script], cwd=directory, check=True)


@posix_only
def test_variables_of_the_store_equal_its_printed_flags(tmp_path, monkeypatch):
    monkeypatch.setattr("secure_store.vendor.nodekit.system.process.program", "secure-store")
    assert init("secure", tmp_path, "h1", "h2", "2001:db8::3", "--relay_port=8200").exit_code == 0
    config = import_module("secure_store.config")
    for name in ("a", "b", "witness"):
        parse = config.parse_witness if name == "witness" else config.parse
        directory = tmp_path / name
        monkeypatch.setattr("secure_store.vendor.nodekit.config.settings.base_directory", directory)
        variables = read_environment(directory)
        flags = variables.get("FLAGS", f"--id={name}").split()
        expected = parse([*read_arguments(directory), "--require_prepared_dir"], {})
        assert parse(flags, variables) == expected


@pytest.mark.parametrize(
    "hosts", [[], ["a", "A:8000"], ["a,b,c"], ["http://a"], ["localhost", "b"], ["0.0.0.0"], ["$a"]]
)
def test_invalid_hosts_leave_nothing_behind(hosts, tmp_path):
    assert init("queue", tmp_path / "setup", *hosts).exit_code == 2
    assert list(tmp_path.iterdir()) == []


def test_existing_setup_is_not_overwritten(tmp_path):
    assert init("cache", tmp_path, "a").exit_code == 0
    key = (tmp_path / "authority/ca.key").read_bytes()
    assert init("cache", tmp_path, "a").exit_code == 2
    assert (tmp_path / "authority/ca.key").read_bytes() == key


@posix_only
@pytest.mark.parametrize("is_installed", [False, True])
@pytest.mark.parametrize(
    ("real_path", "is_hidden"),
    [("/home/ops/.pyenv/bin/python", True), ("/root/python", True), ("/opt/home/python", False)],
)
def test_installer_rejects_a_python_that_the_unit_cannot_see(
    tmp_path, real_path, is_hidden, is_installed
):
    installer = Unit("node").format_installer().decode()
    (tmp_path / "install.sh").write_text(installer.replace("=/opt/", f"={tmp_path}/"))
    (tmp_path / "a.env").touch()
    programs = tmp_path / ("node/bin" if is_installed else "bin")
    programs.mkdir(parents=True)
    for name in ("python", "pip"):
        (programs / name).write_text(f"#!/bin/sh\necho {real_path}\n")
        (programs / name).chmod(0o755)
    result = subprocess.run(
        ["sh", str(tmp_path / "install.sh"), str(tmp_path / "missing")],
        env=os.environ | {"PYTHON": str(tmp_path / "bin/python")},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 2  # The missing source ends the other cases.
    assert (f"cannot run {real_path}" in result.stderr) == is_hidden
    assert (f"delete {tmp_path}/node" in result.stderr) == (is_hidden and is_installed)


def test_cache_nodes_get_a_storage_limit(tmp_path):
    assert init("cache", tmp_path / "setup", "host1", "host2").exit_code == 0
    node = tmp_path / "setup" / "node2"
    assert "--store_bytes=500000000" in read_arguments(node)
    assert read_environment(node)["MESI_CACHE_STORE_BYTES"] == "500000000"
