"""Run the commands of containers.md and the services' Compose files with a real container engine.

    CONTAINER_TESTS=1 ./scripts/test.sh deploy/tests/test_containers.py

The tests use `docker`, or else `podman` and `docker-compose`. `CONTAINER_TESTS=podman` selects
Podman if both are installed. They take several minutes, need the ports that the page publishes, and
replace the images of the same names. They start Prometheus and Grafana only if those images have
already been pulled.
"""

import json
import os
import shlex

import pytest
import yaml

from deploy.tests.container_engine import ENGINE, Shell
from deploy.tests.installed import ROOT, SERVICES
from scripts.tests.manual_pages import python_program, shell_lines
from testkit.cluster import until

pytestmark = [
    pytest.mark.full,
    pytest.mark.cluster,
    pytest.mark.skipif(
        ENGINE not in ("1", "docker", "podman"), reason="requires CONTAINER_TESTS=1"
    ),
    pytest.mark.timeout(1200),
]

SHORT_NAMES = dict(zip(SERVICES, ("lock", "queue", "cache", "store"), strict=True))
FIRST_PORTS = dict(zip(SERVICES, (8000, 8100, 8200, 8300), strict=True))
DEV_CONTAINERS = "dev-lock dev-queue dev-cache dev-store"
WRITES = {
    "lock-manager": 'curl -fL 127.0.0.1:8000/acquire -d \'{"lock_name":"k","client_id":"kept"}\'',
    "message-queue": "message-queue send k kept",
    "mesi-cache": "mesi-cache set k kept",
    "secure-store": "secure-store set k kept",
}
READS = {
    "lock-manager": "lock-manager locks",
    "message-queue": "message-queue receive k",
    "mesi-cache": "mesi-cache get k",
    "secure-store": "secure-store get k",
}


@pytest.fixture(scope="module", autouse=True)
def images(tmp_path_factory, import_path):
    shell = Shell(tmp_path_factory.mktemp("images"), import_path)
    shell.run(*shell_lines("deploy/containers.md", "Build the images"))
    shell.build_images("compose.yaml")


@pytest.fixture
def shell(tmp_path, import_path):
    shell = Shell(tmp_path, import_path)
    yield shell
    print(shell.attempt("docker compose logs --tail 25").stdout)  # pytest shows it after a failure.
    # A test creates only some of these objects.
    shell.attempt(f"docker rm -fv {DEV_CONTAINERS}")
    shell.attempt(f"docker volume rm -f {DEV_CONTAINERS}")
    shell.attempt("docker network rm dev-network")
    shell.run("docker compose --profile monitoring down --volumes")


async def eventually(shell, command):
    await until(lambda: shell.succeeds(command), command, timeout_s=90, poll_s=0.5)


async def wait_for_dev_containers(shell):
    for command, name in SHORT_NAMES.items():
        await eventually(shell, f"docker exec dev-{name} {command} status")


async def test_one_container_serves_the_host_and_keeps_its_data(shell):
    start = shell_lines("deploy/containers.md", "Run one service")
    shell.run(*start)
    await wait_for_dev_containers(shell)
    shell.run(*shell_lines("deploy/containers.md", "Connect to one service"))
    for command, port in FIRST_PORTS.items():
        shell.tour_from_host(command, [f"127.0.0.1:{port}"])
        assert "development" in shell.run(f"docker logs dev-{SHORT_NAMES[command]}")
    assert shell.variables["SECURE_STORE_TOKEN"] in shell.run("docker logs dev-store")
    assert not shell.succeeds("SECURE_STORE_TOKEN=token-admin-123 secure-store set k v")
    program = shlex.quote(python_program("deploy/containers.md"))
    assert shell.run(f"python -c {program}").startswith("http://127.0.0.1:8100/")

    shell.run(*WRITES.values(), f"docker kill {DEV_CONTAINERS}", f"docker wait {DEV_CONTAINERS}")
    shell.run(f"docker start {DEV_CONTAINERS}")
    await wait_for_dev_containers(shell)
    shell.run(f"docker stop {DEV_CONTAINERS}")
    # The engine kills a container that does not stop in time, and its exit code is then 137.
    assert shell.run(f"docker wait {DEV_CONTAINERS}").split() == ["0"] * 4
    shell.run(f"docker rm {DEV_CONTAINERS}", *start)
    await wait_for_dev_containers(shell)
    for read in READS.values():
        assert "kept" in shell.run(read)


async def test_service_container_needs_no_arguments_and_works_by_name(shell):
    token = os.urandom(16).hex()
    shell.run("docker network create dev-network", f"export SECURE_STORE_TOKEN={token}")
    for command, name in SHORT_NAMES.items():
        shell.run(
            f"docker run -d --read-only --name dev-{name} --network dev-network --network-alias "
            f"{name} -p 127.0.0.1:{FIRST_PORTS[command]}:8000 -e SECURE_STORE_TOKEN {command}"
        )
    await wait_for_dev_containers(shell)
    shell.run(*shell_lines("deploy/containers.md", "Use a service in CI"))
    shell.run('export SECURE_STORE_CERT="$PWD/container.crt"')
    for command, name in SHORT_NAMES.items():
        shell.tour_from_container(command, [f"{name}:8000"], "dev-network")
    assert token not in shell.run("docker logs dev-store")


def tour_clusters(shell, first_node):
    for command, name in SHORT_NAMES.items():
        nodes = range(first_node, 3 if name == "store" else 4)
        shell.tour_from_host(command, [f"127.0.0.1:{FIRST_PORTS[command] + n - 1}" for n in nodes])
        addresses = [f"{name}{n}:8000" for n in nodes]
        shell.tour_from_container(command, addresses, "distributed-systems_default")


async def test_clusters_survive_killed_containers_and_down(shell):
    start = shell_lines("deploy/containers.md", "Start all four clusters")
    shell.run(*start, *shell_lines("deploy/containers.md", "Connect from the host"))
    output = shell.run(*shell_lines("deploy/containers.md", "Connect from another container"))
    assert "report" in output
    assert "s3cret" in output
    tour_clusters(shell, first_node=1)
    shell.run(*WRITES.values())

    for command, name in SHORT_NAMES.items():
        await eventually(shell, f"{command} status --safe_to_stop {name}1")
        assert f"{name}2" in shell.run(f"{command} members list")
    shell.run("lock-manager transfer lock1")
    kill, restart = shell_lines("deploy/containers.md", "Try a failover")
    shell.run(kill, "lock-manager run after-failover true", "secure-store set after failover")
    tour_clusters(shell, first_node=2)
    shell.run(restart)
    for command in SERVICES:
        await eventually(shell, f"{command} status")
    tour_clusters(shell, first_node=1)

    shell.run(*shell_lines("deploy/containers.md", "Stop the clusters"), *start)
    for read in READS.values():
        assert "kept" in shell.run(read)
    shell.run(*WRITES.values())


def start_monitoring(shell, service):
    """Start the profile without the services whose images are missing, or skip the test."""
    services = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]
    names = [n for n in services if shell.succeeds(f"docker image inspect {services[n]['image']}")]
    if service not in names:
        pytest.skip(f"requires the image {services[service]['image']}")
    (start,) = shell_lines("deploy/containers.md", "Add monitoring")
    shell.run(f"{start} {' '.join(names)}")


async def test_prometheus_scrapes_every_node_and_has_the_alerts(shell):
    start_monitoring(shell, "prometheus")
    api = "http://127.0.0.1:9090/api/v1"
    await eventually(
        shell, f"curl -f {api}/query -d 'query=sum(service_node_ready)' | grep '\"11\"'"
    )
    loaded = json.loads(shell.run(f"curl -f {api}/rules"))["data"]["groups"]
    groups = yaml.safe_load((ROOT / "deploy/alerts.yml").read_text())["groups"]
    assert {group["name"] for group in loaded} == {group["name"] for group in groups}


async def test_grafana_has_the_dashboard(shell):
    start_monitoring(shell, "grafana")
    await eventually(shell, "curl -f http://127.0.0.1:3000/api/dashboards/uid/distributed-systems")


@pytest.mark.parametrize("command", SERVICES)
def test_single_cluster_file_serves_the_host_and_containers(shell, command):
    path = shell.directory / SERVICES[command].name / "deploy" / "compose.yaml"
    text = path.read_text()
    shell.run(
        f"export COMPOSE_FILE={shlex.quote(str(path))} OWNER=$(id -u)",
        f"export CLUSTER_SECRET={os.urandom(32).hex()}",
    )
    if command == "secure-store":
        shell.run(
            'cd "$(dirname "$COMPOSE_FILE")"',
            *(line[4:] for line in text.splitlines() if line.startswith("#   ")),
            'export SECURE_STORE_CERT="$PWD/server.crt" SECURE_STORE_TOKEN=$(cat admin.token)',
        )
    shell.run("docker compose up --wait")
    ports = dict(enumerate(yaml.safe_load(text)["volumes"], 8000))
    shell.tour_from_host(command, [f"127.0.0.1:{port}" for port in ports])
    addresses = [f"{name}:{port}" for port, name in ports.items()]
    shell.tour_from_container(command, addresses, "distributed-systems_default")
