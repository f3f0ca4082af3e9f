"""The four services as a user has them: installed into an environment of their own, far from this
copy, from what their Containerfiles copy and by the words that stand there.

The environment is empty but for the libraries of the running one, which it finds by a .pth file:
so nothing is fetched, and pip still checks that each package names what it needs.
"""

from __future__ import annotations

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

TOP = Path(__file__).resolve().parents[2]
SERVICES = {
    "lock-manager": TOP / "distributed-lock-py",
    "message-queue": TOP / "queue-py",
    "mesi-cache": TOP / "cache-py",
    "secure-store": TOP / "secure-app-py",
}
_COMPILED = shutil.ignore_patterns("__pycache__")
OFFLINE = {"PIP_NO_INDEX": "1", "PIP_CONFIG_FILE": os.devnull}
# As pip builds wheels, but the builder is loaded once.
_BUILD = """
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
WITHIN_S = 60
NOTHING: Mapping[str, str] = {}


class Installed:
    """`run("lock-manager", "status")` in an empty folder."""

    def __init__(self, root: Path) -> None:
        self.folder = root / "work"
        self.folder.mkdir()
        self.scripts = root / "env" / ("Scripts" if sys.platform == "win32" else "bin")
        self.python = self.scripts / ("python.exe" if sys.platform == "win32" else "python")
        self.environment = {k: v for k, v in os.environ.items() if k != "PYTHONPATH"}
        self.environment["PATH"] = os.pathsep.join((str(self.scripts), os.environ["PATH"]))
        # Reading the system's authorities takes a third of a command's start. Nobody needs them.
        self.environment["SSL_CERT_FILE"] = os.devnull
        venv.create(root / "env", symlinks=sys.platform != "win32")
        found = subprocess.run(
            [self.python, "-c", "import sysconfig; print(sysconfig.get_path('purelib'))"],
            capture_output=True,
            text=True,
            check=True,
        )
        libraries = Path(found.stdout.strip()) / "libraries.pth"
        libraries.write_text(f"{sysconfig.get_path('purelib')}\n")
        wheels = root / "wheels"
        images = {service: root / "images" / name for name, service in SERVICES.items()}
        given = [_fill(service, image) for service, image in images.items()]
        sources = [str(image / "source") for image in images.values()]
        subprocess.run(
            [sys.executable, "-c", _BUILD, wheels, *sources],
            check=True,
            capture_output=True,
            timeout=WITHIN_S,
        )
        words = [word for words in given for word in words if word not in sources]
        subprocess.run(
            [
                sys.executable,
                "-m",
                "pip",
                "--python",
                self.python,
                "install",
                "--quiet",
                *words,
                *wheels.iterdir(),
            ],
            check=True,
            env={**self.environment, **OFFLINE},
            timeout=WITHIN_S,
        )

    def run(
        self,
        *command: str | Path,
        code: int = 0,
        stdin: str = "",
        folder: Path | None = None,
        env: Mapping[str, str] = NOTHING,
    ) -> str:
        """What it prints; it must end with `code`."""
        done = subprocess.run(
            self.found(command),
            input=stdin,
            capture_output=True,
            text=True,
            check=False,
            cwd=folder or self.folder,
            env={**self.environment, **env},
            timeout=WITHIN_S,
        )
        assert done.returncode == code, f"{command}: {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout

    def start(
        self,
        *command: str | Path,
        start_new_session: bool = False,
        env: Mapping[str, str] = NOTHING,
    ) -> subprocess.Popen[str]:
        """In the background, its output in a pipe."""
        return subprocess.Popen(
            self.found(command),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            cwd=self.folder,
            env={**self.environment, **env},
            start_new_session=start_new_session,
        )

    def found(self, command: tuple[str | Path, ...]) -> list[str]:
        """`command` with the whole path of its program."""
        program = shutil.which(command[0], path=self.environment["PATH"])
        assert program is not None, f"{command[0]} is not installed"
        return [program, *map(str, command[1:])]


def containerfile(service: Path) -> list[tuple[str, str]]:
    """Its instructions, in order."""
    lines = (service / "deploy" / "Containerfile").read_text().splitlines()
    return [
        (word, rest) for word, _, rest in (line.partition(" ") for line in lines) if word != "#"
    ]


def _fill(service: Path, image: Path) -> list[str]:
    """Fill the folder `image` as the Containerfile fills an image; what it gives `pip install`."""
    given: list[str] = []
    for instruction, rest in containerfile(service):
        words = shlex.split(rest.replace(" /", f" {image}/"))
        if instruction == "COPY":
            *copied, target = words
            for each in copied:
                if (service / each).is_dir():
                    shutil.copytree(service / each, target, ignore=_COMPILED)
                else:
                    Path(target).mkdir(parents=True, exist_ok=True)
                    shutil.copy(service / each, target)
        elif instruction == "RUN" and words[:2] == ["pip", "install"]:
            given = words[2:]
        elif instruction == "RUN":
            subprocess.run(words, check=True)
    return given


class Dev:
    """`lock-manager dev`, until `interrupt`; `variables` are those that it says to export."""

    def __init__(self, installed: Installed, name: str, port: int, nodes: int) -> None:
        self.name = name
        self.variables: Mapping[str, str] = {}
        self._process = installed.start(name, "dev", f"--port={port}", f"--nodes={nodes}")
        self._said: list[str] = []

    def ready(self) -> Mapping[str, str]:
        """Wait until it says so."""
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self._said.append(line)
            word, _, setting = line.strip().partition(" ")
            if word == "export":
                name, _, value = setting.partition("=")
                self.variables = {**self.variables, name: value.strip("'")}
            if word == self.name and self.variables:  # the first try, which is the last line
                return self.variables
        raise AssertionError("".join(self._said))

    def interrupt(self) -> None:
        """Ctrl-C."""
        self._process.send_signal(signal.SIGINT)

    def end(self) -> tuple[int, str]:
        """Its exit code and what it said."""
        rest, _ = self._process.communicate(timeout=WITHIN_S)
        return self._process.returncode, "".join(self._said) + rest
