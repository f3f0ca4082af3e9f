"""Each service installed, in an empty folder: it starts by one command and does its job, and what
is given for running it for good fits to it."""

from __future__ import annotations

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

from deploy.tests.installed import SERVICES, Dev, Installed
from scripts.tests.manual_runner import commands
from testkit.cluster import NodeProcess, Reservation, unverified_tls_context

DEPLOY = Path(__file__).resolve().parents[1]
RECIPES = DEPLOY.parent / "recipes"
ADMIN = "token-admin-123"

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(sys.platform == "win32", reason="it reads what dev says to POSIX shells"),
]
NODES = {"lock-manager": 3, "message-queue": 1, "mesi-cache": 1, "secure-store": 1}
# These programs take several ports in a row, which a Reservation does not hold. Below 32768 the
# system gives none of them to somebody's outgoing connection.
FIRST_PORT = 21_800
WEB_PORT = 21_700


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Installed:
    return Installed(tmp_path_factory.mktemp("installed"))


@pytest.fixture(scope="module")
def running(installed: Installed) -> Iterator[Mapping[str, str]]:
    """All four, by `dev`; the variables that their commands need."""
    devs = [
        Dev(installed, name, FIRST_PORT + 10 * place, nodes)
        for place, (name, nodes) in enumerate(NODES.items())
    ]
    try:
        yield {name: value for dev in devs for name, value in dev.ready().items()}
    finally:
        for dev in devs:
            dev.interrupt()
        ends = [dev.end() for dev in devs]
    for code, said in ends:
        assert code == 0, said
        assert "Traceback" not in said


def test_a_lock_is_held_while_a_command_runs(
    installed: Installed, running: Mapping[str, str]
) -> None:
    inner = "lock-manager run $LOCK_NAME --wait 0 -- echo no; echo $? $LOCK_FENCING_TOKEN; exit 3"
    command = ("lock-manager", "run", "backup", "--", "sh", "-c", inner)
    assert installed.run(*command, code=3, env=running).split() == ["75", "1"]


def test_messages_are_worked_on_until_they_are_done(
    installed: Installed, running: Mapping[str, str]
) -> None:
    installed.run("message-queue", "send", "jobs", "--lines", stdin="a\r\n\r\nb", env=running)
    work = 'echo "$(cat) $MESSAGE_ATTEMPT"; test $MESSAGE_ATTEMPT = 2'
    said = installed.run(
        "message-queue",
        "work",
        "jobs",
        "--retry=0.01",
        "--idle=0.5",
        "--",
        "sh",
        "-c",
        work,
        env=running,
    )
    assert sorted(said.splitlines()) == ["a 1", "a 2", "b 1", "b 2"]


def test_a_value_is_read_as_it_was_written(
    installed: Installed, running: Mapping[str, str]
) -> None:
    installed.run("mesi-cache", "set", "limits", "--json", '{"n": 1.25}', env=running)
    assert installed.run("mesi-cache", "get", "limits", env=running) == '{"n":1.25}\n'
    installed.run("mesi-cache", "get", "nothing", code=1, env=running)


def test_a_secret_reaches_a_command_and_its_token_does_not(
    installed: Installed, running: Mapping[str, str]
) -> None:
    installed.run("secure-store", "set", "app/db-password", stdin="s3cret\n", env=running)
    shown = "import json, os; print(json.dumps(dict(os.environ)))"
    said = installed.run(
        "secure-store",
        "run",
        "--prefix=app/",
        "--env=PGPASSWORD=app/db-password",
        "--",
        installed.python,
        "-c",
        shown,
        env=running,
    )
    environment = json.loads(said)
    assert environment["DB_PASSWORD"] == environment["PGPASSWORD"] == "s3cret"
    assert "SECURE_STORE_TOKEN" not in environment
    installed.run("secure-store", "set", "app/db/password", "another", env=running)
    installed.run("secure-store", "run", "--prefix=app/", "--", "true", code=2, env=running)


def test_the_page_on_commands_works_as_it_stands(
    installed: Installed, running: Mapping[str, str]
) -> None:
    script = "\n".join(command for command, _ in commands("docs/commands.md"))
    said = installed.run("bash", "-ec", script, env=running).splitlines()
    assert {"on one machine only", "cat.png", "pictures.dead  0", "s3cret"} <= set(said)


def test_a_package_runs_as_a_module_and_serves_by_the_flags_of_main_py(
    installed: Installed,
) -> None:
    said = installed.run(installed.python, "-m", "lock_manager", "serve", "--help")
    assert "--raft_addr" in said


# --- running for good -----------------------------------------------------------------------------


@pytest.mark.parametrize("name", NODES)
async def test_the_nodes_of_the_compose_file_form_a_cluster_at_the_published_ports(
    name: str, installed: Installed, tmp_path: Path
) -> None:
    text = (SERVICES[name] / "deploy" / "compose.yaml").read_text()
    script = [line[4:] for line in text.splitlines() if line.startswith("#   ")]
    installed.run("sh", "-ec", "\n".join(script), folder=tmp_path)
    services = yaml.safe_load(text)["services"]
    (published,) = services.pop("network")["ports"]
    assert published == "127.0.0.1:8000-{0}:8000-{0}".format(7999 + len(services))
    with ExitStack() as stack:
        reserved = {port: Reservation() for port in set(re.findall(r":(\d{4})\b", text))}
        for reservation in reserved.values():
            stack.callback(reservation.release)

        def here(word: str) -> str:
            word = re.sub(r"[\d.]{7,}:(\d{4})\b", lambda found: reserved[found[1]].address, word)
            return word.replace("/secrets", f"{tmp_path}/secrets")

        checks = {}
        for port, (host, service) in enumerate(services.items(), 8000):
            serve, *flags = service["command"]
            *check, url = service["healthcheck"]["test"]
            assert (serve, check) == ("serve", ["CMD", name, "status"])
            assert service["network_mode"] == "service:network"
            assert f"addr=0.0.0.0:{port} --advertise" in " ".join(flags)
            assert "--insecure" in flags or any("--tokens_file" in flag for flag in flags)
            assert url.endswith(f"//127.0.0.1:{port}")
            node = NodeProcess(
                host,
                [sys.executable, _main(name), *map(here, flags)],
                log=tmp_path / host,
                cwd=tmp_path,
                env={"CLUSTER_SECRET": "x" * 32},
                fork=True,
            )
            checks[here(url).removeprefix("--url=")] = stack.enter_context(node)
        for url, node in checks.items():
            await node.wait_url(
                f"{url}/readyz", tls=unverified_tls_context() if "https" in url else None
            )


def _main(name: str) -> str:
    return str(next(SERVICES[name].glob("src/main.py"), SERVICES[name] / "main.py"))


async def test_the_commands_trust_the_authority_of_the_page_on_tls(
    installed: Installed, tmp_path: Path
) -> None:
    script = "\n".join(command for command, _ in commands("deploy/tls.md"))
    installed.run("bash", "-ec", script, folder=tmp_path)
    ca = tmp_path / "ca.crt"
    strict = ssl.create_default_context(cafile=ca)
    strict.verify_flags |= ssl.VERIFY_X509_STRICT  # as from Python 3.13 on
    uses = {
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
        for name, (addresses, *_) in uses.items():
            ports = Reservation(), Reservation()
            for port in ports:
                stack.callback(port.release)
            flags = addresses.format(*(port.address for port in ports))
            flags += f" --id={name} --tls_cert=node.crt --tls_key=node.key --tls_ca=ca.crt"
            argv = [sys.executable, _main(name), *flags.split()]
            node = NodeProcess(name, argv, log=tmp_path / name, cwd=tmp_path, fork=True)
            nodes[name] = stack.enter_context(node), f"https://{ports[0].address}"
        for name, (node, url) in nodes.items():
            await node.wait_url(f"{url}/readyz", tls=strict)
            main = import_module(f"{name.replace('-', '_')}.command").main
            for use in uses[name][1:]:
                words = [*use.split(), f"--url={url}", f"--ca={ca}"]
                if words[0] == "run":  # it takes over signals
                    installed.run(name, *words)
                else:
                    done = await asyncio.to_thread(CliRunner().invoke, main, words)
                    assert done.exit_code == 0, done.output


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="a system without systemd")
def test_systemd_finds_nothing_wrong_with_the_units(installed: Installed, tmp_path: Path) -> None:
    for name, service in SERVICES.items():
        unit = (service / "deploy" / f"{name}@.service").read_text()
        assert f"/opt/{name}/bin/{name} serve" in unit
        moved = unit.replace(f"/opt/{name}/bin", str(installed.scripts))
        (tmp_path / f"{name}@node1.service").write_text(moved)
    said = subprocess.run(
        ["systemd-analyze", "verify", *tmp_path.iterdir()],
        capture_output=True,
        text=True,
        check=False,
    )
    assert (said.returncode, said.stderr) == (0, "")


def test_alerts_and_dashboard_ask_for_what_nodes_give(running: Mapping[str, str]) -> None:
    produce = f"{running['MESSAGE_QUEUE_URL']}/produce"
    urllib.request.urlopen(produce, b'{"queue": "watched", "body": 1}').close()  # noqa: S310
    given = {"up"}
    for name in NODES:
        url = running[f"{name.replace('-', '_').upper()}_URL"].partition(",")[0]
        request = urllib.request.Request(  # noqa: S310 - a node's own URL
            f"{url}/metrics",
            headers={"Accept": "text/plain; version=0.0.4", "Authorization": f"Bearer {ADMIN}"},
        )
        with urllib.request.urlopen(request, context=unverified_tls_context()) as answer:  # noqa: S310
            for line in answer.read().decode().splitlines():
                given.update(re.findall(r"^\w+|\w+=\"[^\"]*\"", line))
    rules = yaml.safe_load((DEPLOY / "alerts.yml").read_text())["groups"]
    asked = [rule["expr"] for group in rules for rule in group["rules"]]
    for panel in json.loads((DEPLOY / "dashboard.json").read_text())["panels"]:
        asked += [target["expr"] for target in panel.get("targets", ())]
    assert len(asked) >= 40
    for expression in asked:
        names = re.findall(r"\b(?:lock|queue|mesi_cache|secure_store)_\w+", expression)
        labels = re.findall(r"\w+=\"[^\"]*\"", expression)
        assert names or "up{" in expression
        assert {*names, *labels} <= given, expression
        # One node's series has other labels than a sum of all: compared plainly, none matches.
        assert not re.search(r"^\w+ [<>=!]+ \w+ by ", expression), expression


# --- the recipes --------------------------------------------------------------------------------


def test_when_the_scheduler_dies_another_machine_goes_on(
    installed: Installed, running: Mapping[str, str]
) -> None:
    recipe = (installed.python, RECIPES / "one_scheduler.py")
    first = installed.start(*recipe, env=running)
    said = _line(first)
    assert "schedules, turn" in said
    with installed.start(*recipe, env=running) as second:
        first.kill()
        first.communicate()
        assert int(_line(second).split()[-1]) > int(said.split()[-1])
        second.kill()


def test_what_fails_is_tried_again_and_ends_among_the_dead_letters(
    installed: Installed, running: Mapping[str, str]
) -> None:
    recipe = (installed.python, RECIPES / "work_queue.py")
    installed.run(*recipe, "add", "ana@example.org", "budi", env=running)
    with installed.start(*recipe, "work", env=running) as worker:
        said = [_line(worker) for _ in range(4)]
        worker.send_signal(signal.SIGINT)
    assert sorted(said) == [
        "sent to ana@example.org",
        *(f"try {n}: budi is no address" for n in (1, 2, 3)),
    ]
    assert installed.run(*recipe, "dead", env=running) == "budi: max_deliveries\n"


def test_no_worker_of_a_web_program_shows_an_old_value(installed: Installed) -> None:
    url = f"http://127.0.0.1:{WEB_PORT}/users/7"

    def ask(data: bytes | None = None) -> tuple[str, str]:
        with urllib.request.urlopen(url, data, timeout=30) as answer:
            shown, _, worker = answer.read().decode().partition(", shown by ")
        return shown, worker

    recipe = (installed.python, RECIPES / "shared_cache.py", str(WEB_PORT))
    with installed.start(
        *recipe, env={"CACHE_PORT": str(WEB_PORT + 1)}, start_new_session=True
    ) as web:
        try:
            assert _line(web) == "ready"
            seen = {ask()[1]}
            while len(seen) < 2:
                seen.add(ask()[1])
            assert "Siti" in ask(b"Siti")[0]
            seen.clear()
            while len(seen) < 2:
                shown, worker = ask()
                assert "Siti" in shown
                seen.add(worker)
        finally:
            os.killpg(web.pid, signal.SIGKILL)  # wsgiref swallows a Ctrl-C within a request
            print(web.communicate()[0])  # shown if the test fails


def test_one_machine_migrates_and_the_others_wait(
    installed: Installed, running: Mapping[str, str]
) -> None:
    recipe = (installed.python, RECIPES / "migration.py", "shop.db")
    machines = [installed.start(*recipe, env=running) for _ in range(2)]
    said = sorted(machine.communicate(timeout=60)[0] for machine in machines)
    assert said == ["0 migrations were missing\n", "2 migrations were missing\n"]


def test_a_deployment_gets_its_own_secrets_and_no_token(
    installed: Installed, running: Mapping[str, str]
) -> None:
    installed.run("secure-store", "set", "shop/db-password", stdin="s3cret", env=running)
    show = "echo $DB_PASSWORD [$SECURE_STORE_TOKEN]"
    said = installed.run(
        installed.python, RECIPES / "deploy_secrets.py", "shop", "--", "sh", "-c", show, env=running
    )
    assert said == "s3cret []\n"


def _line(process: subprocess.Popen[str]) -> str:
    """The next one that it writes."""
    assert process.stdout is not None
    return process.stdout.readline().strip()
