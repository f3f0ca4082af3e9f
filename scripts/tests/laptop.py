"""A student's machine that has only an old Python, and a loopback server for uv's download.

The old Pythons are pyenv's, and uv is the real one. The download is an archive of the interpreter
that runs the tests, and not one of the builds that uv normally fetches.
"""

import hashlib
import json
import platform
import shutil
import site
import socketserver
import subprocess
import sys
import tarfile
import threading
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler
from pathlib import Path

import pytest

from interpreter import UV_VERSION
from testkit.cluster.waiting import TIMEOUT_SCALE

_UNUSED_LIBRARIES = {"__pycache__", "idlelib", "site-packages", "test", "tests", "tkinter"}


def find_pyenv_python(minor: int) -> Path:
    """Return pyenv's Python 3.`minor`, or skip the test."""
    python = next(Path.home().glob(f".pyenv/versions/3.{minor}.*/bin/python3"), None)
    if python is None:
        pytest.skip(f"pyenv has no Python 3.{minor}")
    return python


def find_uv() -> Path:
    """Return the uv that is installed with the full suite."""
    import uv

    return Path(uv.find_uv_bin())


def write_wheel(directory: Path, name: str, version: str, files: dict[str, bytes]) -> None:
    """Write a wheel with these files, all of which are executable."""
    info = f"{name}-{version}.dist-info"
    files = files | {
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n".encode(),
        f"{info}/WHEEL": b"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{info}/RECORD": b"",
    }
    with zipfile.ZipFile(directory / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
        for path, content in files.items():
            entry = zipfile.ZipInfo(path)
            entry.external_attr = 0o100755 << 16
            wheel.writestr(entry, content)


def _write_python_archive(directory: Path, url: str) -> None:
    """Pack a Python of this test run's version, and list it in the format of uv's catalog."""
    minor = sys.version_info.minor
    prefix = Path(sys.base_prefix)
    libraries = [path.relative_to(prefix) for path in prefix.glob("lib/*.so*")]

    def select(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
        name = Path(entry.name).name
        return None if name in _UNUSED_LIBRARIES or name.startswith("config-") else entry

    with tarfile.open(directory / "python.tar.gz", "w:gz", compresslevel=0) as archive:
        for path in (f"bin/python3.{minor}", "bin/python3", f"lib/python3.{minor}", *libraries):
            archive.add(prefix / path, f"python/{path}", filter=select)
    download = {
        "name": "cpython",
        "os": "linux",
        "libc": "gnu",
        "prerelease": "",
        "variant": None,
        "arch": {"family": platform.machine(), "variant": None},
        **dict(zip(("major", "minor", "patch"), sys.version_info[:3], strict=True)),
        "url": f"{url}/python.tar.gz",
        "sha256": hashlib.sha256((directory / "python.tar.gz").read_bytes()).hexdigest(),
    }
    (directory / "catalog.json").write_text(json.dumps({"python": download}))


@contextmanager
def serve_downloads(directory: Path) -> Iterator[dict[str, str]]:
    """Serve a Python and two wheels. Yield the variables that point uv and pip to them.

    One wheel is uv. The other, `linked`, makes the packages of this test run importable.
    """
    uv_files = {f"uv-{UV_VERSION}.data/scripts/uv": find_uv().read_bytes()}
    write_wheel(directory, "uv", UV_VERSION, uv_files)
    links = "\n".join(site.getsitepackages()).encode()
    write_wheel(directory, "linked", "1", {"linked.pth": links})
    handler = partial(SimpleHTTPRequestHandler, directory=str(directory))
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), handler) as server:
        _write_python_archive(directory, f"http://127.0.0.1:{server.server_address[1]}")
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield {
            "PIP_FIND_LINKS": str(directory),
            "UV_OFFLINE": "0",
            "UV_PYTHON_DOWNLOADS_JSON_URL": str(directory / "catalog.json"),
        }
        server.shutdown()


class Laptop:
    """An empty home directory, and a `PATH` without Python. It is offline by default."""

    def __init__(self, directory: Path) -> None:
        self.home, self.bin = directory / "home", directory / "bin"
        self.home.mkdir()
        self.bin.mkdir()
        for tool in ("bash", "dirname", "grep", "readlink"):  # The last two are for pwsh.
            self.add_program(tool, str(shutil.which(tool)))
        self.variables = {
            "HOME": str(self.home),
            "PATH": str(self.bin),
            "PIP_CONFIG_FILE": "/dev/null",
            "PIP_NO_INDEX": "1",
            "UV_OFFLINE": "1",
            "POWERSHELL_TELEMETRY_OPTOUT": "1",
            "POWERSHELL_UPDATECHECK": "Off",
        }

    def add_program(self, name: str, path: str | Path) -> None:
        """Put a program on the `PATH`. A symbolic link would not keep a virtual environment."""
        (self.bin / name).write_text(f'#!/bin/sh\nexec "{path}" "$@"\n')
        (self.bin / name).chmod(0o755)

    def add_bare_python(self, python: str | Path, *, has_venv: bool) -> None:
        """Install `python` without pip, as Debian and Ubuntu do."""
        directory = self.bin.with_name("bare")
        # A symbolic link would lead the scripts to the complete interpreter.
        subprocess.run([python, "-m", "venv", "--without-pip", "--copies", directory], check=True)
        if not has_venv:
            (packages,) = directory.glob("lib/*/site-packages")
            (packages / "hide.pth").write_text("import sys; sys.modules['ensurepip'] = None\n")
        self.add_program("python3", directory / "bin/python")

    def run(self, *command: str | Path, cwd: Path | None = None) -> subprocess.CompletedProcess:
        """Run a command and capture its output."""
        return subprocess.run(
            command,
            cwd=cwd,
            env=self.variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=110 * TIMEOUT_SCALE,
            check=False,
        )
