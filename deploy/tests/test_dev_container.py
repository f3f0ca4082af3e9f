"""Tests of `dev` with the variable that the images set. They need no container engine."""

import sys
from importlib import import_module

import pytest
from click.testing import CliRunner

from deploy.tests import client_tour
from nodekit.config.settings import find_value
from secure_store.transport.tls import certificate_hosts
from testkit.cluster import NodeProcess, Reservation, unverified_tls_context
from testkit.fixtures.services import LAYOUTS

PACKAGES = [layout.package for layout in LAYOUTS.values()]
CHOSEN_TOKEN = "a-token-from-the-environment"


@pytest.fixture
def dev(tmp_path, monkeypatch):
    """Return a function that runs `dev`, and returns the nodes instead of starting them."""
    monkeypatch.chdir(tmp_path)

    def run(package, *arguments, **variables):
        planned = []

        async def record(cluster, nodes, directory, flags, on_ready):
            planned.extend(nodes)
            on_ready()
            return 0

        monkeypatch.setattr(f"{package}.vendor.nodekit.cli.dev_cluster.run_nodes", record)
        environment = {"DEV_CONTAINER": "yes", "SECURE_STORE_TOKEN": None, **variables}
        main = import_module(f"{package}.cli.main").main
        return CliRunner().invoke(main, ["dev", *arguments], env=environment), planned

    return run


@pytest.mark.parametrize("package", PACKAGES)
def test_only_the_variable_makes_dev_leave_loopback(dev, package):
    result, (node,) = dev(package)
    assert "development" in result.output
    assert find_value("addr", node.flags, {}, "") == "0.0.0.0:8000"
    for value in (None, "no"):
        _, nodes = dev(package, DEV_CONTAINER=value)
        assert len(nodes) > 1
        assert all("=127.0.0.1:" in flag for n in nodes for flag in n.flags if "addr=" in flag)


@pytest.mark.parametrize("package", PACKAGES)
def test_several_nodes_in_a_container_stay_on_loopback(dev, package):
    result, nodes = dev(package, "--nodes=2")
    assert (result.exit_code, len(nodes)) == (0, 2)
    assert all("=127.0.0.1:" in flag for n in nodes for flag in n.flags if "addr=" in flag)


@pytest.mark.parametrize(
    ("variable", "value"),
    [
        ("DEV_CONTAINER", "maybe"),
        ("DEV_HOSTS", "store:8000"),
        ("SECURE_STORE_TOKEN", "token-admin-123"),
        ("SECURE_STORE_TOKEN", "é" * 30),
    ],
)
def test_wrong_setting_is_named_and_starts_nothing(dev, variable, value):
    result, nodes = dev("secure_store", **{variable: value})
    assert (result.exit_code, nodes) == (2, [])
    assert variable in result.output


def test_store_replaces_only_the_credentials_that_must_change(dev, tmp_path):
    def read_files():
        return {path.name: path.read_text() for path in tmp_path.glob("dev/*/*")}

    def changed_by(**variables):
        before = read_files()
        result, _ = dev("secure_store", **variables)
        after = read_files()
        assert result.exit_code == 0
        assert (after["admin.token"] in result.output) is ("SECURE_STORE_TOKEN" not in variables)
        return {name for name, text in after.items() if text != before.get(name)}

    assert "dev.key" in changed_by()
    assert changed_by() == set()
    assert changed_by(DEV_HOSTS="vault, store,secure-store") == {"server.crt", "server.key"}
    assert "vault" in certificate_hosts(tmp_path / "dev/client/server.crt")
    assert changed_by(SECURE_STORE_TOKEN=CHOSEN_TOKEN) == {"admin.token", "tokens.json"}


@pytest.mark.full
@pytest.mark.cluster
@pytest.mark.parametrize("package", PACKAGES)
async def test_one_port_serves_every_feature(package, tmp_path, monkeypatch, import_path, request):
    reservation = Reservation()
    request.addfinalizer(reservation.release)
    address = reservation.address
    tls = unverified_tls_context() if package == "secure_store" else None
    url = f"{'https' if tls else 'http'}://{address}"
    monkeypatch.setenv(f"{package.upper()}_URL", url)
    monkeypatch.setenv("SECURE_STORE_TOKEN", CHOSEN_TOKEN)
    monkeypatch.setenv("SECURE_STORE_CERT", str(tmp_path / "dev/client/server.crt"))
    # `--addr` keeps this test on loopback.
    flags = [f"--port={address.rpartition(':')[2]}", f"--addr={address}"]
    argv = [sys.executable, "-m", package, "dev", *flags]
    variables = {"DEV_CONTAINER": "yes", "PYTHONPATH": import_path}
    with NodeProcess("dev", argv, log=tmp_path / "log", cwd=tmp_path, env=variables) as node:
        await node.wait_url(f"{url}/readyz", tls=tls)
        await client_tour.use(package)
