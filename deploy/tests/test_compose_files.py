"""Checks of the Compose files and the build contexts that need no container engine."""

from importlib import import_module
from pathlib import PurePosixPath

import pytest
import yaml

from deploy.tests.installed import ROOT, SERVICES
from secure_store.cli import dev_credentials

pytestmark = pytest.mark.full  # The quick suite does not install PyYAML.

FILES = ["compose.yaml", *(f"{path.name}/deploy/compose.yaml" for path in SERVICES.values())]


def load(path):
    return yaml.safe_load((ROOT / path).read_text())


@pytest.mark.parametrize("file", FILES)
def test_each_image_is_built_once_and_never_pulled(file):
    services = load(file)["services"].values()
    own = [service for service in services if service["image"].partition(":")[0] in SERVICES]
    assert {service["pull_policy"] for service in own} == {"never"}
    built = [service["image"] for service in own if "build" in service]
    assert sorted(built) == sorted({service["image"] for service in own})


@pytest.mark.parametrize("file", FILES)
def test_ports_are_published_only_on_loopback(file):
    ports = [port for each in load(file)["services"].values() for port in each.get("ports", ())]
    assert {port.partition(":")[0] for port in ports} == {"127.0.0.1"}


@pytest.mark.parametrize("name", SERVICES)
def test_build_context_has_exactly_the_copied_files(name):
    instructions = (SERVICES[name] / "deploy/Containerfile").read_text().splitlines()
    copied = {path for line in instructions if line[:4] == "COPY" for path in line.split()[1:-1]}
    rules = (SERVICES[name] / ".dockerignore").read_text().splitlines()
    assert "*" in rules
    assert {rule[1:] for rule in rules if rule[0] == "!"} == {*copied, "deploy/Containerfile"}


def test_nodes_accept_their_settings_and_are_scraped(tmp_path):
    services = load("compose.yaml")["services"]
    stores = services["store-setup"]["command"][2:]
    dev_credentials.prepare(tmp_path, tmp_path / "client", stores, stores)

    def parse(package, service, function="parse"):
        flags = [flag.replace("/secrets", str(tmp_path)) for flag in service["command"][1:]]
        variables = service["environment"].items()
        environ = {name: value.replace("/secrets", str(tmp_path)) for name, value in variables}
        return getattr(import_module(f"{package}.config"), function)(flags, environ)

    assert parse("secure_store", services["witness"], "parse_witness").cert.exists()
    targets = {command: [] for command in SERVICES}
    for name, service in services.items():
        if "serve" in service.get("command", ()):
            command = service["image"].partition(":")[0]
            config = parse(command.replace("-", "_"), service)
            assert (config.node_id, config.behind_nat) == (name, True)
            assert f"{name}:/data" in service["volumes"]
            targets[command].append(f"{name}:8000")
    jobs = load("deploy/compose/prometheus.yml")["scrape_configs"]
    assert {job["job_name"]: job["static_configs"][0]["targets"] for job in jobs} == targets


def test_grafana_is_pointed_at_the_dashboard_and_at_prometheus():
    grafana = load("compose.yaml")["services"]["grafana"]
    mounts = (volume.split(":")[:2] for volume in grafana["volumes"])
    files = {str(PurePosixPath(target).parent): load(source) for source, target in mounts}
    (provider,) = files["/etc/grafana/provisioning/dashboards"]["providers"]
    (source,) = files["/etc/grafana/provisioning/datasources"]["datasources"]
    (variable,) = files[provider["options"]["path"]]["templating"]["list"]
    assert (source["type"], source["url"]) == (variable["query"], "http://prometheus:9090")
