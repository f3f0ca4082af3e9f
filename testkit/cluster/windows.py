"""What stands for signals on Windows. Nothing in here runs elsewhere.

A node there is a small family: the `python.exe` of a virtual environment starts the real one as its
child and waits. What is done to a node is done to all of it.
"""

from __future__ import annotations

import contextlib
import subprocess
import sys
from pathlib import Path
from typing import Final

# A console without a window, so that Ctrl-C can be sent to this node alone.
OWN_CONSOLE: Final = 0x0800_0000 if sys.platform == "win32" else 0
_CTRL_C: Final = Path(__file__).with_name("ctrl_c.py")  # the same file as in scripts/

if sys.platform == "win32":
    import psutil

    def _family(pid: int) -> list[psutil.Process]:
        try:
            parent = psutil.Process(pid)
            return [parent, *parent.children(recursive=True)]
        except psutil.NoSuchProcess:
            return []

    def interrupt(pid: int) -> None:
        """Ctrl-C, which ends a node as SIGTERM does elsewhere."""
        command = [sys.executable, str(_CTRL_C), str(pid)]
        subprocess.run(command, creationflags=OWN_CONSOLE, check=True)

    def pause(pid: int) -> None:
        """What SIGSTOP does elsewhere."""
        for process in _family(pid):
            process.suspend()

    def resume(pid: int) -> None:
        """What SIGCONT does elsewhere."""
        for process in _family(pid):
            process.resume()

    def kill(pid: int) -> None:
        """End all of it, and return when its ports and files are free."""
        with contextlib.suppress(psutil.NoSuchProcess):
            psutil.Process(pid).suspend()  # else it may start its child behind our back
        family = _family(pid)
        for process in family:
            with contextlib.suppress(psutil.NoSuchProcess):  # the first one takes the others along
                process.kill()
        psutil.wait_procs(family)
