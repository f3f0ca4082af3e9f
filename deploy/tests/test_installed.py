"""Tests of the installed commands, the deployment files and the recipes."""

import asyncio
import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import sys
import urllib.request
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from importlib import import_module
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner

from deploy.tests.installed import SERVICES, DevCluster, Installation
from scripts.tests.manual_pages import python_program, shell_commands
from testkit.cluster import NodeProcess, Reservation, until_blocking, unverified_tls_context

DEPLOY = Path(__file__).resolve().parents[1]
RECIPES = DEPLOY.parent / "recipes"
ADMIN_TOKEN = "token-admin-123"

pytestmark = [
    pytest.mark.full,
    pytest.mark.cluster,
    pytest.mark.timeout(120, func_only=True),  # The installation has its own timeouts.
    pytest.mark.skipif(sys.platform == "win32", reason="parses the POSIX shell output of `dev`"),
]
NODE_COUNTS = {"lock-manager": 3, "message-queue": 1, "mesi-cache": 1, "secure-store": 1}
# `dev` and the web recipe need consecutive ports, which a Reservation cannot provide. Ports below
# 32768 are outside the ephemeral range, so no outgoing connection will take them.
FIRST_PORT = 21_800
WEB_PORT = 21_700


@pytest.fixture(scope="module")
def installation(tmp_path_factory: pytest.TempPathFactory) -> Installation:
    return Installation(tmp_path_factory.mktemp("installed"))


@pytest.fixture(scope="module")
def cluster_env(installation: Installation) -> Iterator[Mapping[str, str]]:
    """Start all four services with `dev`, and yield the variables for connecting to them."""
    clusters = [
        DevCluster(installation, name, FIRST_PORT + 10 * index, node_count)
        for index, (name, node_count) in enumerate(NODE_COUNTS.items())
    ]
    try:
        yield {
            name: value
            for cluster in clusters
            for name, value in cluster.wait_until_ready().items()
        }
    finally:
        for cluster in clusters:
            cluster.interrupt()
        results = [cluster.wait() for cluster in clusters]
    for exit_code, output in results:
        assert exit_code == 0, output
        assert "Traceback" not in output


def test_lock_is_held_while_command_runs(
    installation: Installation, cluster_env: Mapping[str, str]
) -> None:
    """The nested `run` exits with 75 (lock held). The outer one returns the script's exit code."""
    script = "lock-manager run $LOCK_NAME --wait 0 -- echo no; echo $? $LOCK_FENCING_TOKEN; exit 3"
    command = ("lock-manager", "run", "backup", "--", "sh", "-c", script)
    assert installation.run(*command, exit_code=3, env=cluster_env).split() == ["75", "1"]


def test_work_retries_failed_messages(
    installation: Installation, cluster_env: Mapping[str, str]
) -> None:
    installation.run(
        "message-queue", "send", "jobs", "--lines", stdin="a\r\n\r\nb", env=cluster_env
    )
    handler_script = 'echo "$(cat) $MESSAGE_ATTEMPT"; test $MESSAGE_ATTEMPT = 2'
    output = installation.run(
        "message-queue",
        "work",
        "jobs",
        "--retry=0.01",
        "--idle=3",
        "--",
        "sh",
        "-c",
        handler_script,
        env=cluster_env,
    )
    assert sorted(output.splitlines()) == ["a 1", "a 2", "b 1", "b 2"]


def test_cache_set_and_get(installation: Installation, cluster_env: Mapping[str, str]) -> None:
    installation.run("mesi-cache", "set", "limits", "--json", '{"n": 1.25}', env=cluster_env)
    assert installation.run("mesi-cache", "get", "limits", env=cluster_env) == '{"n":1.25}\n'
    installation.run("mesi-cache", "get", "nothing", exit_code=1, env=cluster_env)


def test_store_run_passes_secrets_but_not_token(
    installation: Installation, cluster_env: Mapping[str, str]
) -> None:
    installation.run("secure-store", "set", "app/db-password", stdin="s3cret\n", env=cluster_env)
    print_environment = "import json, os; print(json.dumps(dict(os.environ)))"
    output = installation.run(
        "secure-store",
        "run",
        "--prefix=app/",
        "--env=PGPASSWORD=app/db-password",
        "--",
        installation.python,
        "-c",
        print_environment,
        env=cluster_env,
    )
    environment = json.loads(output)
    assert environment["DB_PASSWORD"] == environment["PGPASSWORD"] == "s3cret"
    assert "SECURE_STORE_TOKEN" not in environment
    installation.run("secure-store", "set", "app/db/password", "another", env=cluster_env)
    installation.run(
        "secure-store", "run", "--prefix=app/", "--", "true", exit_code=2, env=cluster_env
    )


def test_examples_in_commands_manual(
    installation: Installation, cluster_env: Mapping[str, str]
) -> None:
    commands = shell_commands("docs/http.md", "Try the commands")
    script = "\n".join(command for command, _ in commands)
    output = installation.run("bash", "-ec", script, env=cluster_env).splitlines()
    redriven = "pictures.dead  0          0      redriven"
    assert {"on one machine only", "cat.png", redriven, "s3cret"} <= set(output)


def test_examples_in_readme(installation: Installation, cluster_env: Mapping[str, str]) -> None:
    program = python_program("README.md")
    lock, *others = installation.run("python", "-c", program, env=cluster_env).splitlines()
    assert lock.split()[-1].isdigit()
    assert others == [
        "sending to ann@example.com",
        "the city is Balikpapan",
        "the password is s3cret",
    ]


def test_serve_runs_as_module_and_accepts_node_flags(
    installation: Installation,
) -> None:
    output = installation.run(installation.python, "-m", "lock_manager", "serve", "--help")
    assert "--raft_addr" in output


# Deployment files


@pytest.mark.parametrize("name", NODE_COUNTS)
async def test_compose_file_forms_cluster(
    name: str, installation: Installation, tmp_path: Path
) -> None:
    """Run the setup commands from the file's comment, then start its nodes without containers."""
    text = (SERVICES[name] / "deploy" / "compose.yaml").read_text()
    if name == "secure-store":  # The other services need no setup.
        script = "\n".join(line[4:] for line in text.splitlines() if line.startswith("#   "))
        assert "docker" not in script, "the indented comment lines must contain only the setup"
        installation.run("sh", "-ec", script, cwd=tmp_path)
    services = yaml.safe_load(text)["services"]
    (published_ports,) = services.pop("network")["ports"]
    port_range = f"8000-{8000 + len(services) - 1}"
    assert published_ports == f"127.0.0.1:{port_range}:{port_range}"
    with ExitStack() as stack:
        reservations = {port: Reservation() for port in set(re.findall(r":(\d{4})\b", text))}
        for reservation in reservations.values():
            stack.callback(reservation.release)

        def use_local_paths_and_ports(argument: str) -> str:
            argument = re.sub(
                r"[\d.]{7,}:(\d{4})\b", lambda match: reservations[match[1]].address, argument
            )
            return argument.replace("/secrets", f"{tmp_path}/secrets")

        nodes_by_url = {}
        for port, (host, service) in enumerate(services.items(), 8000):
            subcommand, *flags = service["command"]
            *check_command, url = service["healthcheck"]["test"]
            assert (subcommand, check_command) == ("serve", ["CMD", name, "status"])
            assert service["network_mode"] == "service:network"
            assert f"addr=0.0.0.0:{port} --advertise" in " ".join(flags)
            assert "--insecure" in flags or any("--tokens_file" in flag for flag in flags)
            assert url.endswith(f"//127.0.0.1:{port}")
            node = NodeProcess(
                host,
                [sys.executable, _main_path(name), *map(use_local_paths_and_ports, flags)],
                log=tmp_path / host,
                cwd=tmp_path,
                env={"CLUSTER_SECRET": "x" * 32},
                fork=True,
            )
            local_url = use_local_paths_and_ports(url).removeprefix("--url=")
            nodes_by_url[local_url] = stack.enter_context(node)
        for url, node in nodes_by_url.items():
            await node.wait_url(
                f"{url}/readyz", tls=unverified_tls_context() if "https" in url else None
            )


def _main_path(name: str) -> str:
    return str(next(SERVICES[name].glob("src/main.py"), SERVICES[name] / "main.py"))


async def test_commands_trust_ca_from_tls_manual(
    installation: Installation, tmp_path: Path
) -> None:
    commands = shell_commands("deploy/machines.md", "Turn on TLS")
    script = "\n".join(command for command, _ in commands)
    installation.run("bash", "-ec", script, cwd=tmp_path)
    ca = tmp_path / "ca.crt"
    strict_context = ssl.create_default_context(cafile=ca)
    # For each service: its address flags, followed by the client commands to run. In the flags, {0}
    # is the HTTP address and {1} is the Raft address.
    scenarios = {
        "lock-manager": (
            "--raft_addr={1} --peers={1} --http_addr={0} --peer_http_addrs={0}",
            "run a true",
            "locks",
        ),
        "message-queue": ("--addr={0} --peers={0}", "send q a", "queues"),
        "mesi-cache": ("--addr={0}", "set k a"),
    }
    with ExitStack() as stack:
        nodes = {}
        for name, (address_flags, *_) in scenarios.items():
            reservations = Reservation(), Reservation()
            for reservation in reservations:
                stack.callback(reservation.release)
            flags = address_flags.format(*(reservation.address for reservation in reservations))
            flags += f" --id={name} --tls_cert=node.crt --tls_key=node.key --tls_ca=ca.crt"
            argv = [sys.executable, _main_path(name), *flags.split()]
            node = NodeProcess(name, argv, log=tmp_path / name, cwd=tmp_path, fork=True)
            nodes[name] = stack.enter_context(node), f"https://{reservations[0].address}"
        for name, (node, url) in nodes.items():
            await node.wait_url(f"{url}/readyz", tls=strict_context)
            main = import_module(f"{name.replace('-', '_')}.cli.main").main
            for command in scenarios[name][1:]:
                subcommand, *operands = command.split()
                arguments = [subcommand, f"--url={url}", f"--ca={ca}", *operands]
                if subcommand == "run":  # `run` installs signal handlers, so it needs a process.
                    installation.run(name, *arguments)
                else:
                    result = await asyncio.to_thread(CliRunner().invoke, main, arguments)
                    assert result.exit_code == 0, result.output


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="requires systemd")
def test_systemd_units_are_valid(installation: Installation, tmp_path: Path) -> None:
    for name, service in SERVICES.items():
        unit = (service / "deploy" / f"{name}@.service").read_text()
        assert f"/opt/{name}/bin/{name} serve" in unit
        local_unit = unit.replace(f"/opt/{name}/bin", str(installation.bin_dir))
        (tmp_path / f"{name}@node1.service").write_text(local_unit)
    witness_unit = SERVICES["secure-store"] / "deploy" / "secure-store-witness.service"
    (tmp_path / witness_unit.name).write_text(
        witness_unit.read_text().replace("/opt/secure-store/bin", str(installation.bin_dir))
    )
    result = subprocess.run(
        ["systemd-analyze", "verify", *tmp_path.iterdir()],
        capture_output=True,
        text=True,
        check=False,
    )
    assert (result.returncode, result.stderr) == (0, "")


def test_alerts_and_dashboard_use_exported_metrics(cluster_env: Mapping[str, str]) -> None:
    # Per-queue metrics are exported only if a queue and a subscription exist.
    produce_url = f"{cluster_env['MESSAGE_QUEUE_URL']}/produce"
    urllib.request.urlopen(produce_url, b'{"queue": "watched", "body": 1}').close()  # noqa: S310
    subscription_url = f"{cluster_env['MESSAGE_QUEUE_URL']}/topics/watched/subscriptions/watched"
    urllib.request.urlopen(urllib.request.Request(subscription_url, method="PUT")).close()  # noqa: S310
    exported = {"up"}  # Prometheus adds this metric itself.
    exported.add("lock_stalled_seconds")  # It needs a stalled lock. See test_stalled_locks.py.
    exported.add(
        "secure_store_failover_ready"
    )  # It needs a witness. See test_witness_scenarios.py.
    for name in NODE_COUNTS:
        url = cluster_env[f"{name.replace('-', '_').upper()}_URL"].partition(",")[0]
        request = urllib.request.Request(  # noqa: S310 - a local node
            f"{url}/metrics",
            headers={
                "Accept": "text/plain; version=0.0.4",
                "Authorization": f"Bearer {ADMIN_TOKEN}",
            },
        )
        with urllib.request.urlopen(request, context=unverified_tls_context()) as response:  # noqa: S310
            for line in response.read().decode().splitlines():
                exported.update(re.findall(r"^\w+|\w+=\"[^\"]*\"", line))
    rules = yaml.safe_load((DEPLOY / "alerts.yml").read_text())["groups"]
    expressions = [rule["expr"] for group in rules for rule in group["rules"]]
    for panel in json.loads((DEPLOY / "dashboard.json").read_text())["panels"]:
        expressions += [target["expr"] for target in panel.get("targets", ())]
    assert len(expressions) >= 40
    for expression in expressions:
        names = re.findall(
            r"\b(?:lock|queue|mesi_cache|secure_store|service|process)_\w+", expression
        )
        labels = re.findall(r"\w+=\"[^\"]*\"", expression)
        assert names or "up{" in expression
        assert {*names, *labels} <= exported, expression
        # A per-node series and an aggregate have different labels, so comparing them without
        # `on (...)` never matches.
        assert not re.search(r"^\w+ [<>=!]+ \w+ by ", expression), expression


# Recipes


def test_scheduler_recipe_fails_over(
    installation: Installation, cluster_env: Mapping[str, str]
) -> None:
    recipe = (installation.python, RECIPES / "one_scheduler.py")
    first = installation.start(*recipe, env=cluster_env)
    output = _read_line(first)
    assert "is running jobs with fencing token" in output
    with installation.start(*recipe, env=cluster_env) as second:
        first.kill()
        first.communicate()
        assert int(_read_line(second).split()[-1]) > int(output.split()[-1])
        second.kill()


def test_work_queue_recipe_retries_then_dead_letters(
    installation: Installation, cluster_env: Mapping[str, str]
) -> None:
    recipe = (installation.python, RECIPES / "work_queue.py")
    installation.run(*recipe, "add", "ana@example.org", "budi", env=cluster_env)
    with installation.start(*recipe, "work", env=cluster_env) as worker:
        output = [_read_line(worker) for _ in range(4)]
        worker.send_signal(signal.SIGINT)
    assert sorted(output) == [
        *(f"attempt {n}: budi is not an email address" for n in (1, 2, 3)),
        "sent to ana@example.org",
    ]
    # The node moves the message in the background, after it has responded to the last nack.
    dead_letters = until_blocking(
        lambda: installation.run(*recipe, "dead", env=cluster_env), "a dead letter"
    )
    assert re.fullmatch(r"budi: ValueError at \S*work_queue.py:\d+\n", dead_letters)
    assert installation.run(*recipe, "again", env=cluster_env) == "requeued: 1\n"


def test_shared_cache_recipe_never_serves_stale_value(installation: Installation) -> None:
    url = f"http://127.0.0.1:{WEB_PORT}/users/7"

    def request(data: bytes | None = None) -> tuple[str, str]:
        with urllib.request.urlopen(url, data, timeout=30) as response:
            page, _, worker = response.read().decode().partition(", served by ")
        return page, worker

    recipe = (installation.python, RECIPES / "shared_cache.py", str(WEB_PORT))
    with installation.start(
        *recipe, env={"CACHE_PORT": str(WEB_PORT + 1)}, start_new_session=True
    ) as web_server:
        try:
            assert _read_line(web_server) == "ready"
            workers = {request()[1]}
            while len(workers) < 2:
                workers.add(request()[1])
            assert "Siti" in request(b"Siti")[0]
            workers.clear()
            while len(workers) < 2:
                page, worker = request()
                assert "Siti" in page
                workers.add(worker)
        finally:
            os.killpg(web_server.pid, signal.SIGKILL)  # wsgiref swallows SIGINT during a request.
            print(web_server.communicate()[0])  # pytest shows this if the test fails.


def test_migration_recipe_runs_once(
    installation: Installation, cluster_env: Mapping[str, str]
) -> None:
    recipe = (installation.python, RECIPES / "migration.py", "shop.db")
    processes = [installation.start(*recipe, env=cluster_env) for _ in range(2)]
    output = sorted(process.communicate(timeout=60)[0] for process in processes)
    assert output == ["applied 0 migrations\n", "applied 2 migrations\n"]


def test_deploy_recipe_passes_secrets_but_not_token(
    installation: Installation, cluster_env: Mapping[str, str]
) -> None:
    installation.run("secure-store", "set", "shop/db-password", stdin="s3cret", env=cluster_env)
    script = "echo $DB_PASSWORD [$SECURE_STORE_TOKEN]"
    output = installation.run(
        installation.python,
        RECIPES / "deploy_secrets.py",
        "shop",
        "--",
        "sh",
        "-c",
        script,
        env=cluster_env,
    )
    assert output == "s3cret []\n"


def _read_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()
