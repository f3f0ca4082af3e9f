"""Run the shell commands of a service's manual and compare the responses with the manual's."""

import json
import os
import re
import shlex
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from scripts.tests.manual_pages import shell_commands
from scripts.tests.releases import MAIN_FILES
from scripts.tests.sandbox import LONG_TIMEOUTS, ROOT
from testkit.cluster import NodeProcess, Reservation, until, unverified_tls_context

# Only four-digit ports match. Reserved ports have five digits, so no address is replaced twice.
_DOCUMENTED_ADDRESS = re.compile(r"127\.0\.0\.1:\d{4}\b")
_FIELDS_THAT_VARY = ("id", "receipt", "enqueued_at")


def is_abbreviated(response: str) -> bool:
    """Return whether a documented response omits text with "…", other than a whole JSON string."""
    return "…" in response.replace('"…"', "")


class ManualRunner(ExitStack):
    """A context manager that runs documented commands in an empty directory.

    Each address in a command is replaced with a free port. All nodes are killed on exit.

    Attributes:
        nodes: The nodes that commands have started, by ID.
        replacements: Further text to replace in every command and expected response.
    """

    def __init__(self, service: str, directory: Path) -> None:
        super().__init__()
        self.nodes: dict[str, NodeProcess] = {}
        self.replacements: dict[str, str] = {}
        self._main_command = [sys.executable, str(ROOT / MAIN_FILES[service])]
        self._scheme = "https" if service == "secure" else "http"
        self._directory = directory
        self._reservations: dict[str, Reservation] = {}
        self._unready_addresses: dict[str, str] = {}

    def _reserved_address(self, match: re.Match[str]) -> str:
        if match[0] not in self._reservations:
            self._reservations[match[0]] = Reservation()
            self.callback(self._reservations[match[0]].release)
        return self._reservations[match[0]].address

    def _substitute(self, text: str) -> str:
        for documented, actual in self.replacements.items():
            text = text.replace(documented, actual)
        return _DOCUMENTED_ADDRESS.sub(self._reserved_address, text)

    async def run_examples(self, page: str, heading: str = "") -> None:
        """Run all commands of a page or of one section."""
        for command, expected in shell_commands(page, heading):
            await self.run(command, expected)

    async def run(self, command: str, expected: str = "") -> str:
        """Run a command, compare its output with the `expected` JSON, and return the output.

        A command that starts a node returns immediately. Any other command first waits until all
        nodes are ready.
        """
        command = self._substitute(command)
        if command.startswith("python main.py --"):
            self._start_node(command)
            return ""
        await self.wait_until_ready()
        output = self._bash(command.replace("python main.py", shlex.join(self._main_command)))
        assert ('{"error"' in output) == ('{"error"' in expected), (command, output)
        if receipt := re.search(r'"receipt":"([\d.]+)"', expected):  # A later command sends it.
            self.replacements[receipt[1]] = json.loads(output.splitlines()[-1])["receipt"]
        if expected and not is_abbreviated(expected):
            documented = json.loads(self._substitute(expected))
            actual = json.loads(output.splitlines()[-1])
            if "id" in documented:  # Later commands refer to the message by its documented ID.
                self.replacements[documented["id"]] = actual["id"]
            documented |= {name: actual[name] for name in _FIELDS_THAT_VARY if name in documented}
            assert actual == documented, command
        return output

    async def wait_until_ready(self) -> None:
        """Wait until every node that has been started is ready."""
        while self._unready_addresses:
            name, address = self._unready_addresses.popitem()
            tls = unverified_tls_context() if self._scheme == "https" else None
            await self.nodes[name].wait_url(f"{self._scheme}://{address}/readyz", tls=tls)

    def _start_node(self, command: str) -> None:
        flags = shlex.split(command)[2:]
        options = dict(flag.split("=", 1) for flag in flags)
        name = options["--id"]
        log = self._directory / f"{name}.log"
        argv = [*self._main_command, *flags]
        node = NodeProcess(name, argv, log=log, cwd=self._directory, env=LONG_TIMEOUTS, fork=True)
        self.nodes[name] = self.enter_context(node)
        self._unready_addresses[name] = options.get("--addr") or options["--http_addr"]

    def _bash(self, command: str) -> str:
        env = {**os.environ, "no_proxy": "*", "SECURE_STORE_TOKEN": "token-admin-123"}
        result = subprocess.run(
            ["bash", "-c", command],
            cwd=self._directory,
            env=env,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert result.returncode == 0, (command, result.stdout, result.stderr)
        return result.stdout

    async def wait_for_membership(self, path: str, version: int) -> None:
        """Wait until the first two nodes have completed the membership change `version`."""

        async def is_complete() -> bool:
            views = [json.loads(await self.run(f"curl 127.0.0.1:800{n}{path}")) for n in (0, 1)]
            return all(view["change"] is None and view["version"] >= version for view in views)

        await until(is_complete, poll_s=0.1)
