"""Run manuals whose commands depend on each other through variables, files or node restarts."""

import ast
import asyncio
import re
import shlex
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from scripts.tests.manual_pages import matches_example, shell_commands
from scripts.tests.manual_runner import ManualRunner, is_abbreviated
from scripts.tests.sandbox import ROOT
from testkit.cluster import NodeProcess, until

# A shell profile that is sourced before every command. Its functions stand in for the installed
# commands. Its variables keep boto3 and Terraform from contacting anything but the local nodes.
_PROFILE = f"""
set -e -o pipefail
python() {{ {shlex.quote(sys.executable)} "$@"; }}
message-queue() {{ PYTHONPATH={shlex.quote(str(ROOT / "queue-py"))} python -m message_queue "$@"; }}
unset "${{!AWS_@}}" "${{!VAULT_@}}"
export AWS_CONFIG_FILE=/dev/null AWS_SHARED_CREDENTIALS_FILE=/dev/null
export AWS_EC2_METADATA_DISABLED=true CHECKPOINT_DISABLE=1
"""
# A subcommand of main.py, as opposed to flags that start a node, without redirection or pipes.
_ADMIN_COMMAND = re.compile(r"python main\.py (\w|--help)[^>|]*")
_ASSIGNMENT = re.compile(r"(?:^| )([A-Z_]+)=")


def _join_here_documents(commands: list[tuple[str, str]]) -> list[tuple[str, str]]:
    """Merge the lines of each here-document into the command that opens it."""
    joined: list[tuple[str, str]] = []
    for line, expected in commands:
        previous = joined[-1][0] if joined else ""
        if "<<'EOF'" in previous and not previous.endswith("\nEOF"):
            joined[-1] = f"{previous}\n{line}", expected
        else:
            joined.append((line, expected))
    return joined


class SessionRunner(ManualRunner):
    """A runner that behaves like one terminal session: variables persist between commands."""

    def __init__(self, service: str, directory: Path) -> None:
        super().__init__(service, directory)
        directory.mkdir(exist_ok=True)
        (directory / ".profile").write_text(_PROFILE)
        self._addresses: dict[str, str] = {}

    async def run_examples(self, page: str, heading: str = "") -> str:
        """Run all commands of a page or of one section, and return their output."""
        commands = _join_here_documents(shell_commands(page, heading))
        return "\n".join([await self.run(command, expected) for command, expected in commands])

    async def run(self, command: str, expected: str = "") -> str:
        """Run a command like `ManualRunner.run`, and also check responses abbreviated with "…"."""
        if _ADMIN_COMMAND.fullmatch(command):
            return await self.run_admin_command(command)
        output = await super().run(command, expected)
        if is_abbreviated(expected):
            assert matches_example(output, self._substitute(expected)), (command, output)
        return output

    async def run_admin_command(self, command: str, exit_code: int = 0) -> str:
        """Run a `python main.py` subcommand, check its exit code and return its output.

        Bash expands the arguments, but the process is forked to avoid the import time.
        """
        await self.wait_until_ready()
        argv = [*self._main_command, *self._expand(self._substitute(command))[2:]]
        env = {"SECURE_STORE_TOKEN": self._bash("printenv SECURE_STORE_TOKEN").strip()}
        log = self._directory / "commands.log"
        with NodeProcess(
            command, argv, log=log, cwd=self._directory, env=env, fork=True
        ) as process:
            assert await process.wait() == exit_code, (command, process.output())
            return process.output()

    async def poll(self, command: str, *fragments: str) -> None:
        """Repeat a command until its output contains all `fragments`."""
        await self.wait_until_ready()

        def has_fragments() -> bool:
            output = self._bash(self._substitute(command))
            return all(fragment in output for fragment in fragments)

        await until(has_fragments, f"{command} prints {fragments}", poll_s=0.1)

    async def stop(self, *names: str) -> None:
        """Stop nodes gracefully and check that they exit with 0."""
        await self.wait_until_ready()
        exit_codes = await asyncio.gather(*(self.nodes[name].terminate() for name in names))
        assert not any(exit_codes), exit_codes

    def restart(self, name: str, *extra_flags: str) -> None:
        """Start a stopped node again, optionally with additional flags."""
        self.nodes[name].argv += extra_flags
        self.nodes[name].start()
        self._unready_addresses[name] = self._addresses[name]

    @asynccontextmanager
    async def background_program(self, source: str, **namespace: Any) -> AsyncIterator[None]:
        """Run a non-terminating Python example as a task until the block exits.

        `namespace` provides the names that the example uses without defining them.
        """
        code = compile(self._substitute(source), "<manual>", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        async with asyncio.TaskGroup() as group:
            task = group.create_task(eval(code, namespace))  # noqa: S307 - code from our manual
            yield
            task.cancel()

    def _expand(self, command: str) -> list[str]:
        """Return the arguments of `command` after expansion by bash."""
        return self._bash(f"printf '%s\\n' {command}").splitlines()

    def _start_node(self, command: str) -> None:
        expanded = shlex.join(self._expand(command))
        # The base class expects `--flag=value`, while some manuals write `--flag value`.
        super()._start_node(re.sub(r"(--\w+) +(?!--)", r"\1=", expanded))
        self._addresses |= self._unready_addresses

    def _bash(self, command: str) -> str:
        save_variables = [f"declare -p {name} >>.profile" for name in _ASSIGNMENT.findall(command)]
        return super()._bash("\n".join([". ./.profile", command, *save_variables]))
