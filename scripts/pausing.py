"""Pause and resume a process: SIGSTOP and SIGCONT, and what stands for them on Windows.

Standard library only, as processes.py.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys

import processes

if sys.platform == "win32":
    import ctypes
    from ctypes import wintypes

    _SUSPEND_RESUME = 0x0800
    _kernel = ctypes.WinDLL("kernel32", use_last_error=True)
    _kernel.OpenProcess.restype = wintypes.HANDLE

    def _call(function: str, pid: int) -> None:
        for member in processes.family(pid):
            handle = wintypes.HANDLE(_kernel.OpenProcess(_SUSPEND_RESUME, False, member))
            if not handle:
                raise ctypes.WinError(ctypes.get_last_error())
            status = ctypes.WinDLL("ntdll")[function](handle)
            _kernel.CloseHandle(handle)
            if status:
                raise OSError(f"{function} of pid {member}: status {status & 0xFFFFFFFF:#x}")


def pause(pid: int) -> None:
    """Freeze `pid`; OSError if that is refused. Windows counts: one `resume` undoes one `pause`."""
    if sys.platform == "win32":
        _call("NtSuspendProcess", pid)
    else:
        os.kill(pid, signal.SIGSTOP)


def resume(pid: int) -> None:
    """Let `pid` go on; nothing if it runs, or is gone."""
    with contextlib.suppress(OSError):
        if sys.platform == "win32":
            _call("NtResumeProcess", pid)
        else:
            os.kill(pid, signal.SIGCONT)
