"""The directory of a run, and the operator's shell in it."""

import asyncio
import os
import shlex
import subprocess
import sys
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from testkit import preload
from testkit.cluster.disks import small_file_system
from testkit.fault_table.workloads import ROOT, WORKLOADS
from testkit.fixtures.services import LAYOUTS
from testkit.rehearsal.timeline import Timeline
from testkit.releases import LAST_RELEASE

COMMAND_TIMEOUT_S: Final = 90.0
# Linux divides CPU time among sessions first. With a session for each server, a process that is
# starting or a busy neighbor does not starve the servers, as if they had separate machines.
OWN_SESSION: Final = "setsid"
DISK_BYTES: Final = 128 << 20
_PACKAGES: Final = {layout.package.replace("_", "-"): layout.package for layout in LAYOUTS.values()}


def import_path(checkout: Path) -> str:
    """Return the PYTHONPATH with which the four packages are imported from a checkout."""
    return os.pathsep.join(str((checkout / item.main_file).parent) for item in WORKLOADS.values())


def parse_command(command: str) -> list[str]:
    """Return the arguments that run a command or a pipeline without installing the packages."""
    stages = []
    for stage in command.split(" | "):
        program, _, arguments = stage.partition(" ")
        if program in _PACKAGES:
            program = shlex.join([sys.executable, "-m", _PACKAGES[program]])
        stages.append(f"{program} {arguments}")
    if len(stages) == 1:
        return shlex.split(stages[0])
    return ["bash", "-o", "pipefail", "-c", " | ".join(stages)]


def replace_file(path: Path, text: str) -> None:
    """Replace a file atomically with one that only its owner can read."""
    temporary = path.with_name(f"{path.name}.partial")
    temporary.touch(0o600)
    temporary.write_text(text)
    temporary.replace(path)


class Workspace:
    """The directories and records that all parts of the installation share.

    Attributes:
        root: The directory of the run.
        shop: The application's working directory.
        previous_release: The source code of the release from which the run upgrades.
        timeline: The events so far.
        secrets: Every secret that the run has used, with a description. No log may contain one.
        cleanup: Receives whatever must be stopped or unmounted at the end.
        scale: The size of the preloaded data, or 0 if there is none.
    """

    def __init__(self, root: Path, timeline: Timeline, cleanup: ExitStack, scale: float) -> None:
        self.root = root
        self.shop = root / "shop"
        self.previous_release = root / "previous-release"
        self.timeline = timeline
        self.secrets: dict[str, str] = {}
        self.cleanup = cleanup
        self.scale = scale
        self.mount_disk(self.shop)
        self.mount_disk(self.previous_release)

    def mount_disk(self, directory: Path) -> None:
        """Create a directory on a file system of its own, which no other run can slow down."""
        size_bytes = DISK_BYTES + int(self.scale * preload.DISK_BYTES)
        self.cleanup.enter_context(small_file_system(directory, size_bytes))

    def extract_previous_release(self) -> None:
        """Extract the previous release from the repository's history."""
        directories = [layout.install for layout in LAYOUTS.values()]
        archive = subprocess.check_output(["git", "archive", LAST_RELEASE, *directories], cwd=ROOT)
        subprocess.run(["tar", "-x"], input=archive, cwd=self.previous_release, check=True)

    def add_secret(self, description: str, secret: str) -> str:
        """Register a secret for the check of the logs, and return it without whitespace."""
        self.secrets[secret.strip()] = description
        return secret.strip()

    def add_private_key(self, file: Path) -> None:
        """Register the first line of a PEM key as a secret."""
        self.add_secret("a private key", file.read_text().splitlines()[1])

    async def run(
        self,
        command: str,
        cwd: Path,
        env: Mapping[str, str] | None = None,
        stdin: str = "",
        exit_code: int | None = 0,
    ) -> str:
        """Run a command as the manuals write it, and return its output.

        The command must end with `exit_code`, unless that is None.
        """
        self.timeline.note(f"$ {command}")
        result = await asyncio.to_thread(
            subprocess.run,
            ["nice", *parse_command(command)],
            cwd=cwd,
            env={**os.environ, "PYTHONPATH": import_path(ROOT), **(env or {})},
            input=stdin,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
        )
        with (self.root / "commands.log").open("a") as log:
            log.write(f"$ {command}\n{result.stderr}")
        assert exit_code in (None, result.returncode), (
            f"`{command}` exited with code {result.returncode}:\n{result.stdout}{result.stderr}"
        )
        return str(result.stdout)
