"""A reader whose commands build on each other: variables, here-documents, nodes that restart."""

from __future__ import annotations

import ast
import asyncio
import re
import shlex
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from scripts.tests.manual_runner import Reader, commands, fits
from scripts.tests.sandbox import ROOT
from testkit.cluster import NodeProcess, until

# The functions stand for an installation. The variables keep boto3 and Terraform on loopback.
PROFILE = f"""
set -e -o pipefail
python() {{ {shlex.quote(sys.executable)} "$@"; }}
message-queue() {{ PYTHONPATH={shlex.quote(str(ROOT / "queue-py"))} python -m message_queue "$@"; }}
unset "${{!AWS_@}}" "${{!VAULT_@}}"
export AWS_CONFIG_FILE=/dev/null AWS_SHARED_CREDENTIALS_FILE=/dev/null
export AWS_EC2_METADATA_DISABLED=true CHECKPOINT_DISABLE=1
"""
OPERATORS_COMMAND = re.compile(r"python main\.py (\w|--help)[^>|]*")
ASSIGNED = re.compile(r"(?:^| )([A-Z_]+)=")


def statements(page: str, heading: str = "") -> list[tuple[str, str]]:
    """As `commands`, with each here-document as one command."""
    found: list[tuple[str, str]] = []
    for line, answer in commands(page, heading):
        is_open = found and "<<'EOF'" in found[-1][0] and not found[-1][0].endswith("\nEOF")
        found.append((f"{found.pop()[0]}\n{line}" if is_open else line, answer))
    return found


class ShellReader(Reader):
    """One terminal on one machine, whose disk is `folder`."""

    def __init__(self, service: str, folder: Path) -> None:
        super().__init__(service, folder)
        folder.mkdir(exist_ok=True)
        (folder / ".profile").write_text(PROFILE)
        self._addresses: dict[str, str] = {}

    async def follow(self, page: str, heading: str = "") -> str:
        """Type a page, or one section; all that it printed."""
        return "\n".join([await self.type(*each) for each in statements(page, heading)])

    async def type(self, command: str, answer: str = "") -> str:
        """Also compares an answer that the page has shortened."""
        if OPERATORS_COMMAND.fullmatch(command):
            return await self.operate(command)
        printed = await super().type(command, answer)
        if "…" in answer.replace('"…"', ""):
            assert fits(printed, self._real(answer)), (command, printed)
        return printed

    async def operate(self, command: str, code: int = 0) -> str:
        """What `python main.py …` prints. Bash makes the words, and a fork spares the imports."""
        await self.ready()
        argv = [*self._main, *self._words(self._real(command))[2:]]
        env = {"SECURE_STORE_TOKEN": self._run("printenv SECURE_STORE_TOKEN").strip()}
        log = self._folder / "commands.log"
        with NodeProcess(command, argv, log=log, cwd=self._folder, env=env, fork=True) as process:
            assert await process.wait() == code, (command, process.output())
            return process.output()

    async def repeat(self, command: str, *wanted: str) -> None:
        """Type `command` until it prints all of `wanted`."""
        await self.ready()

        def is_printed() -> bool:
            printed = self._run(self._real(command))
            return all(each in printed for each in wanted)

        await until(is_printed, f"{command} prints {wanted}", poll_s=0.1)

    async def stop(self, *names: str) -> None:
        await self.ready()
        codes = await asyncio.gather(*(self.nodes[name].terminate() for name in names))
        assert not any(codes), codes

    def start_again(self, name: str, *more_flags: str) -> None:
        self.nodes[name].argv += more_flags
        self.nodes[name].start()
        self._starting[name] = self._addresses[name]

    @asynccontextmanager
    async def running(self, program: str, **names: Any) -> AsyncIterator[None]:
        """While a page's endless Python `program` runs, with the `names` that it leaves open."""
        code = compile(self._real(program), "the page", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        async with asyncio.TaskGroup() as group:
            task = group.create_task(eval(code, names))  # noqa: S307 - our own page
            yield
            task.cancel()

    def _words(self, command: str) -> list[str]:
        return self._run(f"printf '%s\\n' {command}").splitlines()

    def _start(self, command: str) -> None:
        expanded = shlex.join(self._words(command))
        super()._start(re.sub(r"(--\w+) +(?!--)", r"\1=", expanded))
        self._addresses |= self._starting

    def _run(self, command: str) -> str:
        keep = [f"declare -p {name} >>.profile" for name in ASSIGNED.findall(command)]
        return super()._run("\n".join([". ./.profile", command, *keep]))
