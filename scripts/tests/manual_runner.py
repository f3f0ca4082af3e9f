"""Somebody who types a manual's shell blocks into bash, and compares what comes with the page."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from scripts.tests.manual_pages import SHELL, fenced
from scripts.tests.releases import MAIN
from scripts.tests.sandbox import ROOT
from testkit.cluster import NodeProcess, Reservation, until, unverified_tls_context

ADDRESS = re.compile(r"127\.0\.0\.1:\d{4}\b")  # no free port has four digits
PREPARING = ("cd ", "pip ", "python -m venv ")  # the tests' own environment stands for these
OWN_TO_A_RUN = ("id", "receipt", "enqueued_at")


def _shell_blocks(page: str, heading: str) -> list[str]:
    section = [block for block in fenced(page) if heading in ("", block.heading)]
    found = [block.text for block in section if block.language in SHELL]
    assert found, f"no shell blocks in {page} {heading}"
    return found


def lines(page: str, heading: str = "") -> list[str]:
    """Every shell line of a page, or of one section, without comments."""
    text = "".join(_shell_blocks(page, heading))
    return [line for each in text.splitlines() if (line := re.sub(r"(^|\s+)#.*", "", each))]


def fits(printed: str, answer: str) -> bool:
    """Whether `printed` is the page's `answer`, in which "…" stands for anything."""
    return bool(re.fullmatch(".*".join(map(re.escape, answer.split("…"))), printed.strip()))


def commands(page: str, heading: str = "") -> list[tuple[str, str]]:
    """The commands of a page, or of one section, each with the answer that stands below it."""
    found = []
    for block in _shell_blocks(page, heading):
        for line in map(str.strip, block.replace("\\\n", "").replace("[\n", "[").splitlines()):
            if answer := re.match(r"#\s+(?:\d{3} )?(\{.*\})", line):
                found[-1] = found[-1][0], answer[1]
            elif line and not line.startswith(("#", *PREPARING)):
                found.append((line, ""))
    assert found, f"no commands in {page} {heading}"
    return found


class Reader(ExitStack):
    """In an empty folder, with free ports for those that the pages name."""

    def __init__(self, service: str, folder: Path) -> None:
        super().__init__()
        self.nodes: dict[str, NodeProcess] = {}
        self.instead: dict[str, str] = {}  # of what a page says
        self._main = [sys.executable, str(ROOT / MAIN[service])]
        self._scheme = "https" if service == "secure" else "http"
        self._folder = folder
        self._ports: dict[str, Reservation] = {}
        self._starting: dict[str, str] = {}

    def _address(self, named: re.Match[str]) -> str:
        if named[0] not in self._ports:
            self._ports[named[0]] = Reservation()
            self.callback(self._ports[named[0]].release)
        return self._ports[named[0]].address

    def _real(self, text: str) -> str:
        for named, real in self.instead.items():
            text = text.replace(named, real)
        return ADDRESS.sub(self._address, text)

    async def follow(self, page: str, heading: str = "") -> None:
        for command, answer in commands(page, heading):
            await self.type(command, answer)

    async def type(self, command: str, answer: str = "") -> str:
        """What it prints. A node gets a terminal of its own; anything else waits for the nodes."""
        command = self._real(command)
        if command.startswith("python main.py --"):
            self._start(command)
            return ""
        await self.ready()
        printed = self._run(command.replace("python main.py", shlex.join(self._main)))
        assert ('{"error"' in printed) == ('{"error"' in answer), (command, printed)
        if answer and "…" not in answer.replace('"…"', ""):
            wanted, came = json.loads(self._real(answer)), json.loads(printed.splitlines()[-1])
            if "id" in wanted:
                self.instead[wanted["id"]] = came["id"]
            wanted |= {field: came[field] for field in OWN_TO_A_RUN if field in wanted}
            assert came == wanted, command
        return printed

    async def ready(self) -> None:
        """Until every node that was started serves."""
        while self._starting:
            name, address = self._starting.popitem()
            tls = unverified_tls_context() if self._scheme == "https" else None
            await self.nodes[name].wait_url(f"{self._scheme}://{address}/readyz", tls=tls)

    def _start(self, command: str) -> None:
        flags = shlex.split(command)[2:]
        given = dict(flag.split("=", 1) for flag in flags)
        name = given["--id"]
        log = self._folder / f"{name}.log"
        node = NodeProcess(name, [*self._main, *flags], log=log, cwd=self._folder, fork=True)
        self.nodes[name] = self.enter_context(node)
        self._starting[name] = given.get("--addr") or given["--http_addr"]

    def _run(self, command: str) -> str:
        env = {**os.environ, "no_proxy": "*", "SECURE_STORE_TOKEN": "token-admin-123"}
        done = subprocess.run(
            ["bash", "-c", command],
            cwd=self._folder,
            env=env,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert done.returncode == 0, (command, done.stdout, done.stderr)
        return done.stdout

    async def settled(self, path: str, version: int) -> None:
        """Until the README's first two nodes say that the change to `version` is over."""

        async def is_over() -> bool:
            said = [json.loads(await self.type(f"curl 127.0.0.1:800{n}{path}")) for n in (0, 1)]
            return all(each["change"] is None and each["version"] >= version for each in said)

        await until(is_over, poll_s=0.1)
