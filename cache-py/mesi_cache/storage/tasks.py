"""The cache's reaction to a failed background task."""

import logging
import sqlite3
from collections.abc import Callable

from mesi_cache.vendor.nodekit.system import tasks

log = logging.getLogger(__name__)


class BackgroundTasks(tasks.BackgroundTasks):
    """The tasks of one activity. If one raises, the error is logged and `halt` is called."""

    def __init__(self, activity: str, halt: Callable[[], None]) -> None:
        def on_failure(error: BaseException) -> None:
            # A traceback indicates a bug, which a failing disk is not.
            is_io_error = isinstance(error, OSError | sqlite3.OperationalError)
            log.error("%s failed: %s", activity, error, exc_info=None if is_io_error else error)
            halt()

        super().__init__(on_failure)
