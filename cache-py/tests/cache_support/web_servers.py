"""Real application servers that run the sites in `tests/web`."""

import asyncio
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import pytest

from cache_support.embedded_nodes import free_ports

_MODULES = ("gunicorn", "pyuwsgi", "uvicorn", "celery", "gevent", "django", "flask_caching")
REQUIRES_SERVERS = pytest.mark.skipif(
    sys.platform == "win32" or not all(map(find_spec, _MODULES)),
    reason=f"requires {', '.join(_MODULES)}",
)
SITES_DIR = Path(__file__).resolve().parents[1] / "web"
PYTHON_PATH = os.pathsep.join(map(str, (SITES_DIR, SITES_DIR.parents[1])))
WORKERS = 2


class Server(NamedTuple):
    url: str
    process: asyncio.subprocess.Process


def command_line(server: str, address: str, application: str) -> list[str]:
    """Return the command for `server`, which is a program's name followed by flags."""
    name, *flags = shlex.split(server)
    if name == "gunicorn":
        return [sys.executable, "-m", name, "-b", address, "-w", str(WORKERS), *flags, application]
    if name == "uvicorn":
        flags += ["--port", address.partition(":")[2], "--workers", str(WORKERS)]
        return [sys.executable, "-m", name, *flags, application]
    if name == "celery":
        return [sys.executable, "-m", name, "-A", application, "worker", *flags]
    flags += f"--master --die-on-term --need-app --processes {WORKERS} -w {application}".split()
    return [sys.executable, "-c", "import pyuwsgi; pyuwsgi.run()", "--http-socket", address, *flags]


@asynccontextmanager
async def serve(
    root: Path, program: str, application: str, **variables: str
) -> AsyncIterator[Server]:
    """Run a server. Afterward, check that it has exited without an unexpected error."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    log_file = root / "server.log"
    with log_file.open("wb") as log:
        server = await asyncio.create_subprocess_exec(
            *command_line(program, address, application),
            cwd=root,
            env={**os.environ, **variables, "PYTHONPATH": PYTHON_PATH, "HOME": str(root)},
            stdout=log,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    try:
        yield Server(f"http://{address}", server)
        server.terminate()
        assert await asyncio.wait_for(server.wait(), 60) == 0
    finally:
        with suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        await server.wait()
        log_text = log_file.read_text("utf-8")
        print(log_text)
    expected_count = 0
    if variables.get("BACKEND") == "EmbeddedCache":
        # At exit, gevent cannot join the workers of the node's pools. See docs/fault-model.md.
        expected_count = log_text.count("Exception ignored on threading shutdown")
        assert expected_count == log_text.count("greenlet.error: Cannot switch to a different")
    assert log_text.count("Traceback") == expected_count
