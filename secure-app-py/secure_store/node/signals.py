"""The handling of SIGHUP, which a node and the witness share."""

import asyncio
import os
import signal
import sys
from collections.abc import Callable


def install_sighup_handler(stop: asyncio.Event, reload: Callable[[], None]) -> None:
    """Handle SIGHUP, which is sent both by log rotation and by a closing terminal.

    If the node's terminal is gone and the node was not started with `nohup`, it stops cleanly.
    Otherwise it calls `reload`.
    """
    if sys.platform == "win32":
        return
    is_nohup = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    terminals = [fd for fd in (0, 1, 2) if os.isatty(fd)]

    def on_sighup() -> None:
        if terminals and not is_nohup and not any(map(os.isatty, terminals)):
            stop.set()
        else:
            reload()

    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, on_sighup)
