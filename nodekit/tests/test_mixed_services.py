"""Real nodes of different services that list each other as peers, as after a forgotten `cd`."""

import re
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from testkit.cluster import NodeProcess, free_port

pytestmark = [pytest.mark.cluster, pytest.mark.full]

ROOT = Path(__file__).resolve().parents[2]
MAIN_FILES = {
    "lock-manager": "distributed-lock-py/src/main.py",
    "message-queue": "queue-py/main.py",
    "mesi-cache": "cache-py/main.py",
    "secure-store": "secure-app-py/main.py",
}


def start_node(stack: ExitStack, root: Path, name: str, service: str, *flags: str) -> NodeProcess:
    argv = [sys.executable, str(ROOT / MAIN_FILES[service]), f"--id={name}", *flags]
    return stack.enter_context(NodeProcess(name, argv, log=root / f"{name}.log", cwd=root))


async def test_each_node_names_its_service_and_that_of_its_peers(tmp_path: Path) -> None:
    addresses = {service: f"127.0.0.1:{free_port()}" for service in MAIN_FILES}
    all_peers = f"--peers={','.join(addresses.values())}"
    flags = dict.fromkeys(MAIN_FILES, all_peers)
    flags["secure-store"] = f"--replica=https://{addresses['message-queue']}"
    with ExitStack() as stack:
        nodes = {
            service: start_node(stack, tmp_path, service, service, f"--addr={address}", flag)
            for (service, address), flag in zip(addresses.items(), flags.values(), strict=True)
        }
        for service, node in nodes.items():
            line = await node.wait_log(" on http")
            # Scripts take the URL from the end of the line.
            assert re.search(rf"{service} \d+\.\d+\.\d+ .* on https?://{addresses[service]}$", line)
            if service == "secure-store":
                await node.wait_log("no TLS")
                continue
            for peer in sorted(addresses.keys() - {service}):
                line = await node.wait_log(f"no link to http://{addresses[peer]}: service mismatch")
                assert all(name in line.replace("_", "-").split() for name in (service, peer))

        flag = f"--join={addresses['message-queue']}"
        address = f"--addr=127.0.0.1:{free_port()}"
        nodes["joiner"] = start_node(stack, tmp_path, "joiner", "lock-manager", address, flag)
        await nodes["joiner"].wait_log("cannot connect to a message-queue node")
