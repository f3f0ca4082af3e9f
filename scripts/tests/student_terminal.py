"""A student's terminal, in which nothing is installed except the services' requirements."""

import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

from scripts.tests.releases import MAIN_FILES
from scripts.tests.sandbox import LONG_TIMEOUTS, ROOT
from testkit.cluster import NodeProcess, free_port, unverified_tls_context
from testkit.cluster.waiting import until_blocking

FRESH_START = "To discard everything and start again, stop all nodes and delete the directory data"


class Terminal(ExitStack):
    """The nodes of one service, started with the walkthrough's commands on free ports.

    Attributes:
        size: The number of nodes in `--peers`.
    """

    def __init__(self, service: str, directory: Path) -> None:
        super().__init__()
        self.service, self.directory = service, directory
        self.size = 2 if service == "secure" else 3
        self.addresses = [f"127.0.0.1:{free_port()}" for _ in range(5)]
        self.raft_addresses = [f"127.0.0.1:{free_port()}" for _ in range(5)]
        self.nodes: dict[int, NodeProcess] = {}
        self.env = {**os.environ, "no_proxy": "*", "PYTHONPATH": ""}

    def flags(self, node: int) -> dict[str, str | None]:
        flags = {"id": f"node{node}", "addr": self.addresses[node]}
        peers = self.addresses[: self.size]
        if self.service == "lock":
            return flags | {
                "addr": None,
                "raft_addr": self.raft_addresses[node],
                "http_addr": self.addresses[node],
                "peers": ",".join(self.raft_addresses[: self.size]),
                "peer_http_addrs": ",".join(peers),
            }
        if self.service == "queue":
            return flags | {"peers": ",".join(peers), "dataDir": f"data/node{node}"}
        if self.service == "cache":
            others = [f"http://{peer}" for peer in peers if peer != self.addresses[node]]
            return flags | {"peers": ",".join(others) or None}
        if self.size == 1:
            return flags | {"peers": peers[0]}
        return flags | {"replica": f"https://{peers[1]}" if node == 0 else None}

    def argv(self, *arguments: str) -> list[str]:
        return [sys.executable, str(ROOT / MAIN_FILES[self.service]), *arguments]

    def start(self, *nodes: int, **changes: str | None) -> None:
        """Start the given nodes, or all. A flag whose value is None is omitted."""
        for node in nodes or range(self.size):
            flags = [f"--{k}={v}" for k, v in (self.flags(node) | changes).items() if v is not None]
            log = self.directory / f"{node}.log"
            log.unlink(missing_ok=True)
            process = NodeProcess(
                str(node),
                self.argv(*flags),
                log=log,
                cwd=self.directory,
                env=LONG_TIMEOUTS,
                fork=True,
            )
            self.nodes[node] = self.enter_context(process)

    def stop(self, *nodes: int) -> None:
        for node in nodes or list(self.nodes):
            self.nodes.pop(node).stop_or_kill()

    def path(self, node: int) -> Path:
        return self.directory / "data" / f"node{node}"

    def delete(self, *nodes: int) -> None:
        for node in nodes:
            shutil.rmtree(self.path(node))

    def request(self, node: int, path: str, body: object = None) -> tuple[int, dict]:
        """Return the status and the body, or 0 and no fields if the node does not respond."""
        headers = {"Content-Type": "application/json", "Authorization": "Bearer token-admin-123"}
        if self.service == "secure":
            connection = HTTPSConnection(
                self.addresses[node], timeout=30, context=unverified_tls_context()
            )
        else:
            connection = HTTPConnection(self.addresses[node], timeout=30)
        try:
            connection.request("POST" if body else "GET", path, body and json.dumps(body), headers)
            response = connection.getresponse()
            return response.status, json.loads(response.read())
        except OSError:
            return 0, {}
        finally:
            connection.close()

    def message(self, node: int) -> str:
        """Return why a node is not ready, its warnings, or the error with which it has exited."""
        if not self.nodes[node].running:
            return self.nodes[node].log.read_text("utf-8").splitlines()[-1]
        body = self.request(node, "/readyz")[1]
        return " ".join([body.get("reason", ""), *body.get("warnings", ())])

    def wait(self, condition):
        try:
            return until_blocking(condition, timeout_s=45, poll_s=0.1)
        except AssertionError as error:
            raise AssertionError({node: self.message(node) for node in self.nodes}) from error

    def wait_for(self, node: int, phrase: str) -> str:
        """Wait until a node's message contains `phrase`, and return the message."""
        message = self.wait(lambda: phrase in (text := self.message(node)) and text)
        print(f"{self.service} node{node}: {message}")
        return message

    def wait_until_ready(self, *nodes: int) -> None:
        self.wait(
            lambda: all(self.request(each, "/readyz")[0] == 200 for each in nodes or self.nodes)
        )

    def use_cluster(self, **changes: str | None) -> None:
        """Run all nodes until each has recorded the others' directories, and stop them."""
        self.start(**changes)
        self.wait_until_ready()
        self.wait(lambda: all(map(self._has_recorded_peers, self.nodes)))
        self.stop()

    def _has_recorded_peers(self, node: int) -> bool:
        record = json.loads((self.path(node) / "directory.json").read_bytes())
        is_complete = record["history"]["runs"] and len(record["sightings"]) == self.size - 1
        return bool(is_complete and (record["cluster_id"] or self.size == 1))

    def run(self, argv: list[str], exit_code: int = 0) -> str:
        """Run a command, confirm any prompt, and return the output."""
        result = subprocess.run(
            argv,
            cwd=self.directory,
            env=self.env,
            input="y\n",
            capture_output=True,
            text=True,
            timeout=90,
            check=False,
        )
        print(argv[-1], result.stdout, result.stderr, sep="\n")
        assert result.returncode == exit_code, result
        return result.stdout + result.stderr

    def follow(self, message: str, word: str, exit_code: int = 0) -> str:
        """Run the message's first command that contains `word` in bash, and return its output."""
        command = next(each for each in re.findall("`([^`]+)`", message) if word in each)
        assert "main.py" in command
        return self.run(["bash", "-c", command], exit_code)
