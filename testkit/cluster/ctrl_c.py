"""Ctrl-C for processes in the background, on Windows: python ctrl_c.py PID...

Windows has no SIGTERM, but every console program ends in order by Ctrl-C. It reaches a process
through its console only, and a program can be in one console at a time: hence a helper that may
leave its own. (Wine sends it to the caller's process group instead of the whole console: there it
reaches only nodes that were started under the same `wine` command.)
"""

from __future__ import annotations

import ctypes
import sys


def main(pids: list[int]) -> None:
    if sys.platform == "win32":
        kernel = ctypes.WinDLL("kernel32")
        kernel.FreeConsole()
        for pid in pids:
            # What cannot be joined is gone, or has no console; the caller looks who is left.
            if kernel.AttachConsole(pid):
                kernel.SetConsoleCtrlHandler(None, True)  # it reaches everyone there, us included
                kernel.GenerateConsoleCtrlEvent(0, 0)
                kernel.FreeConsole()
    else:
        raise SystemExit("only Windows needs this: elsewhere there are signals")


if __name__ == "__main__":
    main([int(word) for word in sys.argv[1:]])
