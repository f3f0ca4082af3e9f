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
    _SNAP_PROCESSES = 0x2
    _kernel = ctypes.WinDLL("kernel32", use_last_error=True)
    _kernel.OpenProcess.restype = _kernel.CreateToolhelp32Snapshot.restype = wintypes.HANDLE

    class _Entry(ctypes.Structure):
        """PROCESSENTRY32W."""

        _fields_ = (
            ("size", wintypes.DWORD),
            ("usage", wintypes.DWORD),
            ("pid", wintypes.DWORD),
            ("heap", ctypes.c_size_t),
            ("module", wintypes.DWORD),
            ("threads", wintypes.DWORD),
            ("parent", wintypes.DWORD),
            ("priority", wintypes.LONG),
            ("flags", wintypes.DWORD),
            ("program", wintypes.WCHAR * wintypes.MAX_PATH),
        )

    def _family(pid: int) -> list[int]:
        """A virtual environment's python.exe only waits: the node is its child."""
        born = processes.started_at(pid)
        if born is None:
            return []
        children = []
        entry = _Entry(size=ctypes.sizeof(_Entry))
        snapshot = wintypes.HANDLE(_kernel.CreateToolhelp32Snapshot(_SNAP_PROCESSES, 0))
        more = _kernel.Process32FirstW(snapshot, ctypes.byref(entry))
        while more:
            if entry.parent == pid and entry.program.lower().startswith("python"):
                children.append(entry.pid)
            more = _kernel.Process32NextW(snapshot, ctypes.byref(entry))
        _kernel.CloseHandle(snapshot)
        # What is older than its parent is the child of an earlier process with that id.
        return [pid, *(each for each in children if (processes.started_at(each) or "") >= born)]

    def _call(function: str, pid: int) -> None:
        for member in _family(pid):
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
