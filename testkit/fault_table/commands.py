"""The operator's commands against a cluster of the fault table."""

import sys
from pathlib import Path
from typing import Final

from testkit.cluster import NodeProcess
from testkit.fault_table.workloads import ROOT, Workload
from testkit.fixtures.services import LAYOUTS, TOKEN

COMMAND_TIMEOUT_S: Final = 180.0
# A file lets the fork server start the command. Repeating the imports for each poll of
# `status --safe_to_stop` would take the CPU from the nodes that are being measured.
PROGRAM_TEMPLATE: Final = """from {package}.cli.main import main
if __name__ == "__main__":
    main()
"""


class Commands:
    """A service's command-line program. It runs one command at a time.

    Args:
        workload: The service.
        root: The cluster's directory.
        urls: The nodes that the commands contact.
        checkout: The source tree of the program.
    """

    def __init__(
        self, workload: Workload, root: Path, urls: list[str], checkout: Path = ROOT
    ) -> None:
        package = LAYOUTS[workload.service].package
        self.urls = urls
        self._root = root
        self._prefix = package.upper()
        self._program = root / "command.py"
        self._program.write_text(PROGRAM_TEMPLATE.format(package=package))
        self._env = {"PYTHONPATH": str((checkout / workload.main_file).parent)}
        if workload.service == "secure":
            self._env["SECURE_STORE_TOKEN"] = TOKEN

    async def attempt(self, command: str) -> tuple[int, str]:
        """Run a subcommand, and return its exit code and its output."""
        with NodeProcess(
            command,
            [sys.executable, str(self._program), *command.split()],
            log=self._root / "command.log",
            cwd=self._root,
            env={**self._env, f"{self._prefix}_URL": ",".join(self.urls)},
            fork=True,
        ) as process:
            return await process.wait(COMMAND_TIMEOUT_S), process.output()

    async def run(self, command: str) -> str:
        """Run a subcommand that must succeed, and return its output."""
        code, output = await self.attempt(command)
        assert code == 0, f"`{command}` exited with code {code}: {output[-1000:]}"
        return output
