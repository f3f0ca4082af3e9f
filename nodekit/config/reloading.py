"""Reloading of configuration files, such as tokens and certificates, while a node runs."""

import logging
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from .errors import ConfigError

log = logging.getLogger(__name__)


POLL_INTERVAL_S = 0.5
SETTLE_S = 0.4  # How long files must stay unchanged before they are loaded.


class Reloadable[T]:
    """A value that is loaded from files, and loaded again after they change.

    The files are polled by path. That also detects a file that was replaced by a rename or by a
    new symbolic link, as certbot and Kubernetes do.

    Args:
        name: The name of the value in log messages.
        paths: The files to watch.
        load: Reads the files and returns the value, or raises `ConfigError`. The constructor passes
            that error on. Later errors are logged, and the previous value stays in use.

    Attributes:
        value: The result of the last successful load.
        is_outdated: Whether the files have changed but cannot be loaded.
    """

    def __init__(self, name: str, paths: Sequence[Path], load: Callable[[], T]) -> None:
        self._name = name
        self._paths = paths
        self._load = load
        # A pipe can be read only once. An optional file may appear later.
        self._can_reload = all(os.path.isfile(path) or not os.path.exists(path) for path in paths)
        # Inspect the files before reading them, so that a change in between is not missed.
        self._loaded_state = self._polled_state = self._read_state()
        self._changed_s = 0.0
        self._logged_failure: object = None
        self.is_outdated = False
        self.value = load()

    def poll(self, *, settle: bool = True) -> None:
        """Reload the value if its files have changed. Call this every `POLL_INTERVAL_S`.

        Pass `settle=False` if the operator has signaled that the files are complete.
        """
        if not self._can_reload:
            return
        state = self._read_state()
        if state != self._polled_state:
            self._polled_state, self._changed_s = state, time.monotonic()
        # An editor may still be writing, or the key for a new certificate may be about to follow.
        is_settling = settle and time.monotonic() - self._changed_s < SETTLE_S
        if is_settling or (state == self._loaded_state and not self.is_outdated):
            return
        try:
            self.value = self._load()
        except ConfigError as error:
            self.is_outdated = True
            # The next poll tries again, because the cause may be temporary.
            if self._logged_failure != (state, str(error)):
                self._logged_failure = state, str(error)
                log.error(
                    "cannot reload the %s, keeping the previous ones: %s",
                    self._name,
                    error,
                    extra={"event": "reload_failed"},
                )
        else:
            self._loaded_state, self.is_outdated = state, False
            self._logged_failure = None
            log.info("reloaded the %s", self._name, extra={"event": "reloaded"})

    def _read_state(self) -> list[object]:
        return [_read_file_state(path) for path in self._paths]


def _read_file_state(path: Path) -> object:
    """Return a value that changes whenever the file does."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
