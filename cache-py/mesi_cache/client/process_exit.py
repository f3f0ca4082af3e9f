"""Detection of a worker's planned exit, so that its near caches can give their copies back.

A missed exit is safe, but delays writes by one lease. `atexit` covers scripts, gunicorn and most
uWSGI workers. These workers end without running it:

* Children of Celery and of `multiprocessing` call `os._exit`, after hooks of their own.
* uWSGI's gevent workers call only the function in `uwsgi.atexit`.
* uvicorn ends by raising SIGTERM again, and has no hook for libraries. Its server sets
  `should_exit` at least 0.1 s earlier, so that attribute is polled.
"""

import asyncio
import atexit
import signal
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from mesi_cache.vendor.nodekit.client.runtime import forking

UVICORN_POLL_INTERVAL_S = 0.05


def can_run_background_thread() -> bool:
    """Return false under uWSGI if a thread could deadlock a fork, or would not run while idle."""
    uwsgi = sys.modules.get("uwsgi")
    return bool(getattr(uwsgi, "has_threads", True)) and not forking.is_uwsgi_master()


class ExitWatch:
    """The hooks that call `on_exit`. Its argument indicates whether the function may block."""

    def __init__(self, on_exit: Callable[[bool], None]) -> None:
        self._on_exit = on_exit
        self._reset()
        forking.after_fork(self._reset)
        atexit.register(self._exit)

    def _reset(self) -> None:
        self._is_started = False
        self._has_exited = False
        self._is_server_stopping = False

    @property
    def is_exiting(self) -> bool:
        """Whether the process is about to end."""
        return self._has_exited or self._is_server_stopping

    def start(self) -> None:
        """Hook into the servers that have been imported. Call this on the background loop."""
        if self._is_started:
            return
        self._is_started = True
        modules = sys.modules  # Another thread may be in the middle of importing one of them.
        if shutdown := getattr(modules.get("celery.signals"), "worker_process_shutdown", None):
            shutdown.connect(self._exit, weak=False)
        if finalize := getattr(modules.get("multiprocessing.util"), "Finalize", None):
            finalize(None, self._exit, exitpriority=0)
        if (uwsgi := modules.get("uwsgi")) is not None:
            vars(uwsgi)["atexit"] = partial(self._exit_uwsgi, getattr(uwsgi, "atexit", None))
        if "uvicorn" in modules:
            self._poll_uvicorn()

    def _exit(self, **_: Any) -> None:
        forking.check()
        self._has_exited = True
        self._on_exit(True)

    def _exit_uwsgi(self, earlier_hook: Callable[[], object] | None) -> None:
        self._exit()
        if earlier_hook is not None:
            earlier_hook()

    def _poll_uvicorn(self) -> None:
        asyncio.get_running_loop().call_later(UVICORN_POLL_INTERVAL_S, self._poll_uvicorn)
        server = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
        # The program may continue after its server has stopped, and then restores the handler.
        self._is_server_stopping = getattr(server, "should_exit", False) is True
        if self._is_server_stopping:
            self._on_exit(False)
