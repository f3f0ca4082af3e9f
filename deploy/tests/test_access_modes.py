"""Start each service with every combination of credentials, and let a stranger try it."""

import itertools
import os
import re
import subprocess
import sys
from typing import NamedTuple

import pytest

from scripts.tests.releases import main_file_of
from scripts.tests.sandbox import LONG_TIMEOUTS
from testkit.cluster import Cluster, namespaces_unavailable, until
from testkit.fixtures.services import LAYOUTS, TOKEN

pytestmark = [pytest.mark.full, pytest.mark.cluster]


class Setup(NamedTuple):
    is_exposed: bool
    has_tokens: bool
    has_secret: bool
    is_insecure: bool

    def __str__(self):
        return "-".join(name for name, is_set in self._asdict().items() if is_set) or "nothing"


# The modes without --insecure: of the other services, and of the store. None is a refusal.
MODES = {
    # Exposed, tokens, secret
    (False, False, False): ("development", "development"),
    (False, False, True): ("development", "development"),
    (False, True, False): (None, "secured"),
    (False, True, True): ("secured", "secured"),
    (True, False, False): (None, None),
    (True, False, True): (None, None),
    (True, True, False): (None, "secured"),
    (True, True, True): ("secured", "secured"),
}
READS = {"lock": "/locks", "queue": "/queues", "cache": "/read?key=a", "secure": "/get?key=a"}
WRITES = {
    "lock": ("/acquire", {"lock_name": "a", "lock_type": "shared", "client_id": "stranger"}),
    "queue": ("/produce", {"queue": "a", "body": 1}),
    "cache": ("/write", {"key": "a", "value": 1}),
    "secure": ("/set", {"key": "a", "value": 1}),
}


def expected_mode(service, setup):
    if setup.is_insecure:
        return None if service == "secure" else "insecure"
    return MODES[setup[:3]][service == "secure"]


def run_command(service, root, *arguments, env=None):
    return subprocess.run(
        [sys.executable, main_file_of(service), *arguments],
        cwd=root,
        env={name: value for name, value in (os.environ | (env or {})).items() if value},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


def prepare_node(service, root, setup):
    """Create a node's files, and return its flags and its variables."""
    flags, prefix = ["--id=node"], LAYOUTS[service].package.upper()
    commands = [("token", "create", "admin")] if setup.has_tokens else []
    if service == "secure":
        prefix += "_NODE"
        commands = [("token", "bootstrap", "tokens.json")] if setup.has_tokens else []
        if setup.is_exposed:
            commands += [("key", "make", "node.key"), ("cert",)]
            flags.append("--master_key_file=node.key")
    for command in commands:
        assert run_command(service, root, *command).returncode == 0
    env = {
        "CLUSTER_SECRET": "secret" * setup.has_secret,
        f"{prefix}_TOKENS_FILE": "tokens.json" * setup.has_tokens,
    }
    return flags + ["--insecure"] * setup.is_insecure, env


async def stranger_can_join(service, cluster):
    if service == "secure":  # A node connects with a certificate, which the stranger lacks.
        async with cluster.client(0, {"Upgrade": "websocket", "Connection": "Upgrade"}) as client:
            return (await client.get("/peer/stream")).status not in (401, 403)
    stranger = cluster.nodes[1]
    stranger.start()

    async def outcome():
        if re.search(r"WARNING(?!.*insecure mode).*secret", stranger.output()):
            return "rejected"
        async with cluster.client(1) as client:
            return getattr(await client.get("/readyz"), "status", 0) == 200 and "joined"

    return await until(outcome, "the stranger's join", timeout_s=60) == "joined"


@pytest.mark.parametrize(
    "setup", list(itertools.starmap(Setup, itertools.product((False, True), repeat=4))), ids=str
)
@pytest.mark.parametrize("service", LAYOUTS)
async def test_node_refuses_to_start_or_keeps_the_promise_of_its_mode(service, setup, tmp_path):
    mode = expected_mode(service, setup)
    flags, env = prepare_node(service, tmp_path, setup)
    if mode is None:
        address = "192.0.2.1:1" if setup.is_exposed else "127.0.0.1:1"
        result = run_command(service, tmp_path, *flags, f"--addr={address}", env=env)
        assert result.returncode == 2
        assert re.search("--insecure|token bootstrap", result.stderr)
        assert not (tmp_path / "data").exists()
        return
    if setup.is_exposed and (reason := namespaces_unavailable()):
        pytest.skip(reason)

    def argv(view):
        own_flags = [*flags, f"--peers={view.bind()}"]
        stranger_flags = ["--id=stranger", f"--join={view.real(0)}", "--insecure"]
        main = str(main_file_of(service))
        return [
            sys.executable,
            main,
            f"--addr={view.bind()}",
            *(stranger_flags if view.index else own_flags),
        ]

    cluster = Cluster(
        argv,
        2,
        root=tmp_path,
        cwd=tmp_path,
        env=lambda view: LONG_TIMEOUTS | ({"CLUSTER_SECRET": ""} if view.index else env),
        scheme=LAYOUTS[service].scheme,
        headers={"Authorization": f"Bearer {TOKEN}"},  # The public demo token.
        namespaces=setup.is_exposed,
    )
    cluster.prepare()
    try:
        cluster.start(0)
        await cluster.ready(0)
        await cluster.nodes[0].wait_log(f"{mode} mode: ")
        async with cluster.client(0) as client:
            replies = await client.post(*WRITES[service]), await client.get(READS[service])
        for reply in replies:
            assert reply.status in ((401,) if setup.has_tokens else (200, 201)), reply
        authenticates_peers = setup.has_secret or service == "secure"
        assert await stranger_can_join(service, cluster) != authenticates_peers
    finally:
        cluster.close()
