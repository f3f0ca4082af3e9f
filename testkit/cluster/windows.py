"""Windows replacements for POSIX signals.

On Windows, a node is a small process tree: the `python.exe` of a virtual environment starts the
real interpreter as a child and waits for it.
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

    def _process_tree(pid: int) -> list[psutil.Process]:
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
        for process in _process_tree(pid):
            process.suspend()

    def resume(pid: int) -> None:
        """What SIGCONT does elsewhere."""
        for process in _process_tree(pid):
            process.resume()

    def kill(pid: int) -> None:
        """Kill the whole process tree, and wait until its ports and files are released."""
        with contextlib.suppress(psutil.NoSuchProcess):
            psutil.Process(pid).suspend()  # Keep it from starting a child after the tree is listed.
        processes = _process_tree(pid)
        for process in processes:
            # Killing the parent may kill its children too.
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        psutil.wait_procs(processes)
