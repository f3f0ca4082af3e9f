"""Install the four services into a fresh virtual environment outside the repository.

The installation uses the files that each Containerfile copies and the arguments that it passes to
pip. The new environment finds the dependencies of this test run through a .pth file. Nothing is
downloaded, but pip still checks that the declared dependencies are satisfied.
"""

import os
import shlex
import shutil
import signal
import subprocess
import sys
import sysconfig
import venv
from collections.abc import Mapping
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SERVICES = {
    "lock-manager": ROOT / "distributed-lock-py",
    "message-queue": ROOT / "queue-py",
    "mesi-cache": ROOT / "cache-py",
    "secure-store": ROOT / "secure-app-py",
}
_IGNORE_BYTECODE = shutil.ignore_patterns("__pycache__")
_OFFLINE_PIP = {"PIP_NO_INDEX": "1", "PIP_CONFIG_FILE": os.devnull}
# A program that builds wheels as pip would, but imports setuptools only once. Its arguments are the
# output directory and the source directories.
_BUILD_WHEELS = """
import os, sys
from setuptools.build_meta import build_wheel
for source in sys.argv[2:]:
    if not os.fork():
        os.chdir(source)
        build_wheel(sys.argv[1])
        os._exit(0)
    if os.wait()[1]:
        sys.exit(1)
"""
TIMEOUT_S = 60
INSTALL_TIMEOUT_S = 240  # An installation competes with the other test workers for the CPU.
_NO_VARIABLES: Mapping[str, str] = {}


class Installation:
    """A virtual environment with all services installed. Commands run in an empty directory."""

    def __init__(self, root: Path) -> None:
        self.work_dir = root / "work"
        self.work_dir.mkdir()
        self.bin_dir = root / "env" / ("Scripts" if sys.platform == "win32" else "bin")
        self.python = self.bin_dir / ("python.exe" if sys.platform == "win32" else "python")
        self.environment = dict(os.environ)
        self.environment.pop("PYTHONPATH", None)
        self.environment["PATH"] = os.pathsep.join((str(self.bin_dir), os.environ["PATH"]))
        # Loading the system's CA certificates takes a third of a command's startup time, and no
        # test needs them.
        self.environment["SSL_CERT_FILE"] = os.devnull
        venv.create(root / "env", symlinks=sys.platform != "win32")
        site_packages = subprocess.run(
            [self.python, "-c", "import sysconfig; print(sysconfig.get_path('purelib'))"],
            capture_output=True,
            text=True,
            check=True,
        )
        pth_file = Path(site_packages.stdout.strip()) / "libraries.pth"
        pth_file.write_text(f"{sysconfig.get_path('purelib')}\n")
        wheels = root / "wheels"
        images = {service: root / "images" / name for name, service in SERVICES.items()}
        pip_arguments = [_simulate_image_build(service, image) for service, image in images.items()]
        sources = [str(image / "source") for image in images.values()]
        subprocess.run(
            [sys.executable, "-c", _BUILD_WHEELS, wheels, *sources],
            check=True,
            capture_output=True,
            timeout=INSTALL_TIMEOUT_S,
        )
        options = [arg for arguments in pip_arguments for arg in arguments if arg not in sources]
        subprocess.run(
            [
                sys.executable,
                "-m",
                "pip",
                "--python",
                self.python,
                "install",
                "--quiet",
                *options,
                *wheels.iterdir(),
            ],
            check=True,
            env={**self.environment, **_OFFLINE_PIP},
            timeout=INSTALL_TIMEOUT_S,
        )

    def run(
        self,
        *command: str | Path,
        exit_code: int = 0,
        stdin: str = "",
        cwd: Path | None = None,
        env: Mapping[str, str] = _NO_VARIABLES,
    ) -> str:
        """Run a command, check its exit code and return its output."""
        result = subprocess.run(
            self._resolve(command),
            input=stdin,
            capture_output=True,
            text=True,
            check=False,
            cwd=cwd or self.work_dir,
            env={**self.environment, **env},
            timeout=TIMEOUT_S,
        )
        assert result.returncode == exit_code, (
            f"{command}: {result.returncode}\n{result.stdout}{result.stderr}"
        )
        return result.stdout

    def start(
        self,
        *command: str | Path,
        start_new_session: bool = False,
        env: Mapping[str, str] = _NO_VARIABLES,
    ) -> subprocess.Popen[str]:
        """Start a command in the background, with stdout and stderr going to one pipe."""
        return subprocess.Popen(
            self._resolve(command),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            cwd=self.work_dir,
            env={**self.environment, **env},
            start_new_session=start_new_session,
        )

    def _resolve(self, command: tuple[str | Path, ...]) -> list[str]:
        """Return `command` as strings, with the absolute path of its program."""
        program = shutil.which(command[0], path=self.environment["PATH"])
        assert program is not None, f"{command[0]} is not installed"
        return [program, *map(str, command[1:])]


def _read_containerfile(service: Path) -> list[tuple[str, str]]:
    """Return the keyword and arguments of each instruction in a service's Containerfile."""
    lines = (service / "deploy" / "Containerfile").read_text().splitlines()
    instructions = (line.partition(" ") for line in lines)
    return [(keyword, arguments) for keyword, _, arguments in instructions if keyword != "#"]


def _simulate_image_build(service: Path, image: Path) -> list[str]:
    """Simulate the COPY and RUN instructions, with the directory `image` as the filesystem root.

    `pip install` is not run. Its arguments are returned instead.
    """
    pip_arguments: list[str] = []
    for instruction, argument_text in _read_containerfile(service):
        arguments = shlex.split(argument_text.replace(" /", f" {image}/"))
        if instruction == "COPY":
            *sources, target = arguments
            for source in sources:
                if (service / source).is_dir():
                    shutil.copytree(service / source, target, ignore=_IGNORE_BYTECODE)
                else:
                    Path(target).mkdir(parents=True, exist_ok=True)
                    shutil.copy(service / source, target)
        elif instruction == "RUN" and arguments[:2] == ["pip", "install"]:
            pip_arguments = arguments[2:]
        elif instruction == "RUN":
            subprocess.run(arguments, check=True)
    return pip_arguments


class DevCluster:
    """A cluster started with a service's `dev` subcommand."""

    def __init__(self, installation: Installation, name: str, port: int, node_count: int) -> None:
        self.name = name
        self.variables: Mapping[str, str] = {}
        self._process = installation.start(name, "dev", f"--port={port}", f"--nodes={node_count}")
        self._output: list[str] = []

    def wait_until_ready(self) -> Mapping[str, str]:
        """Wait until the cluster is ready, and return the variables that `dev` prints."""
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self._output.append(line)
            first_word, _, assignment = line.strip().partition(" ")
            if first_word == "export":
                name, _, value = assignment.partition("=")
                self.variables = {**self.variables, name: value.strip("'")}
            if first_word == self.name and self.variables:  # The example command comes last.
                return self.variables
        raise AssertionError("".join(self._output))

    def interrupt(self) -> None:
        """Send SIGINT, as Ctrl-C does."""
        self._process.send_signal(signal.SIGINT)

    def wait(self) -> tuple[int, str]:
        """Wait for the process to exit, and return its exit code and output."""
        remaining_output, _ = self._process.communicate(timeout=TIMEOUT_S)
        return self._process.returncode, "".join(self._output) + remaining_output
