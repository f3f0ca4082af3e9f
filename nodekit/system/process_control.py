"""Identify, stop, pause and resume other processes on Linux, macOS and Windows.

Operating systems reuse process IDs. Code that stores a PID should therefore store `start_time()`
with it, so that a stale record never causes an unrelated process to be killed.

This module imports only the standard library. The start scripts use it before any package is
installed, and testkit ships a generated copy of this one file.
"""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Mapping
from pathlib import Path

_PROC = Path("/proc")
_CHILD_EXIT_TIMEOUT_S = 5.0

if sys.platform == "win32":
    import ctypes
    from ctypes import wintypes

    # Creation flags that give a child its own hidden console, so that Ctrl-C can be sent to that
    # child alone. CREATE_NEW_PROCESS_GROUP is not an option, because it disables Ctrl-C.
    OWN_CONSOLE = subprocess.CREATE_NO_WINDOW
    _KILL_SIGNAL = signal.SIGTERM  # os.kill() calls TerminateProcess for this signal.

    _STILL_ACTIVE = 259
    _PROCESS_SUSPEND_RESUME = 0x0800
    _PROCESS_QUERY_LIMITED_INFORMATION = 0x1000
    _TH32CS_SNAPPROCESS = 0x2

    _kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)
    _kernel32.OpenProcess.restype = wintypes.HANDLE
    _kernel32.CreateToolhelp32Snapshot.restype = wintypes.HANDLE

    class _ProcessEntry(ctypes.Structure):
        """The PROCESSENTRY32W structure of the Windows API."""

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

    def start_time(pid: int) -> str | None:
        """Return an opaque start time of the process, or None if it is not running."""
        handle = wintypes.HANDLE(
            _kernel32.OpenProcess(_PROCESS_QUERY_LIMITED_INFORMATION, False, pid)
        )
        if not handle:
            return None
        try:
            exit_code = wintypes.DWORD()
            if not _kernel32.GetExitCodeProcess(handle, ctypes.byref(exit_code)):
                return None
            if exit_code.value != _STILL_ACTIVE:
                return None
            times = [wintypes.FILETIME() for _ in range(4)]
            if not _kernel32.GetProcessTimes(handle, *map(ctypes.byref, times)):
                return None
            created = times[0]
            return f"{created.dwHighDateTime:08x}{created.dwLowDateTime:08x}"
        finally:
            _kernel32.CloseHandle(handle)

    def _process_family(pid: int) -> list[int]:
        """Return `pid` followed by the PIDs of its Python children.

        The python.exe of a virtual environment is only a launcher. The program runs in its child.
        """
        parent_start = start_time(pid)
        if parent_start is None:
            return []
        children = []
        entry = _ProcessEntry(size=ctypes.sizeof(_ProcessEntry))
        snapshot = wintypes.HANDLE(_kernel32.CreateToolhelp32Snapshot(_TH32CS_SNAPPROCESS, 0))
        has_entry = _kernel32.Process32FirstW(snapshot, ctypes.byref(entry))
        while has_entry:
            if entry.parent == pid and entry.program.lower().startswith("python"):
                children.append(entry.pid)
            has_entry = _kernel32.Process32NextW(snapshot, ctypes.byref(entry))
        _kernel32.CloseHandle(snapshot)
        # A child that is older than its parent belongs to an earlier process with the same PID.
        return [pid, *(child for child in children if (start_time(child) or "") >= parent_start)]

    def _call_ntdll(function: str, pid: int) -> None:
        """Call NtSuspendProcess or NtResumeProcess for the process and its Python children."""
        for member in _process_family(pid):
            handle = wintypes.HANDLE(_kernel32.OpenProcess(_PROCESS_SUSPEND_RESUME, False, member))
            if not handle:
                raise ctypes.WinError(ctypes.get_last_error())
            status = ctypes.WinDLL("ntdll")[function](handle)
            _kernel32.CloseHandle(handle)
            if status:
                raise OSError(f"{function} failed for pid {member}: {status & 0xFFFFFFFF:#x}")

    def _send_ctrl_c(pids: Iterable[int]) -> None:
        """Send Ctrl-C to the console of each process.

        A process can be attached to only one console at a time, so this function runs in a helper
        process that can detach from its own console.

        Wine delivers the event to the caller's process group instead of the console. Under Wine,
        the event therefore reaches only processes that the same `wine` command started.
        """
        _kernel32.FreeConsole()
        for pid in pids:
            # Attaching fails if the process has exited or has no console.
            if _kernel32.AttachConsole(pid):
                # The event reaches every process on the console, so this one must ignore it.
                _kernel32.SetConsoleCtrlHandler(None, True)
                _kernel32.GenerateConsoleCtrlEvent(0, 0)  # CTRL_C_EVENT, to all processes.
                _kernel32.FreeConsole()

else:
    OWN_CONSOLE = 0
    _KILL_SIGNAL = signal.SIGKILL

    def start_time(pid: int) -> str | None:
        """Return an opaque start time of the process, or None if it is not running.

        A zombie counts as not running, because a container without init never reaps orphans.
        """
        if (_PROC / "self" / "stat").exists():
            try:
                stat = (_PROC / str(pid) / "stat").read_text()
            except OSError:
                return None
            # The command name may contain spaces and parentheses, so split after the last ")".
            fields = stat.rpartition(")")[2].split()
            # Field 0 is the state (Z is zombie, X is dead), and field 19 is the start time.
            return None if fields[0] in "ZX" else fields[19]
        columns = command_output(["ps", "-o", "stat=,lstart=", "-p", str(pid)]).split(None, 1)
        if len(columns) < 2 or columns[0].startswith("Z"):
            return None
        return columns[1].strip()

    def _process_family(pid: int) -> list[int]:
        return [pid]


def command_output(argv: list[str]) -> str:
    """Run a system tool such as `ps` and return its output, or "" if it cannot be run."""
    # ps formats times for the caller's locale and time zone, but start times must be comparable.
    env = {**os.environ, "LC_ALL": "C", "TZ": "UTC"}
    try:
        # Windows' tools print localized text in the OEM code page, which is not Python's default.
        result = subprocess.run(  # noqa: S603 - callers pass fixed commands
            argv, capture_output=True, errors="replace", timeout=10, check=False, env=env
        )
    except OSError, subprocess.TimeoutExpired:
        return ""
    return result.stdout


def terminate(*pids: int) -> None:
    """Request a graceful shutdown: send SIGTERM, or Ctrl-C on Windows.

    Processes that cannot be signaled are skipped. Use `wait_for_exit()` to find them. On Windows,
    each process must have been started with `OWN_CONSOLE`.
    """
    if sys.platform == "win32":
        if pids:
            command = [sys.executable, "-I", __file__, *map(str, pids)]
            subprocess.run(command, creationflags=OWN_CONSOLE, check=False)  # noqa: S603 - this file
    else:
        for pid in pids:
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGTERM)


def kill(pid: int) -> None:
    """Kill a process immediately.

    On Windows, its children are killed first. They would otherwise hold their ports for a moment
    after the parent has exited.
    """
    for member in reversed(_process_family(pid)):
        member_start_time = start_time(member)
        with contextlib.suppress(OSError):
            os.kill(member, _KILL_SIGNAL)
        if member != pid and member_start_time:
            wait_for_exit({member: member_start_time}, _CHILD_EXIT_TIMEOUT_S)


def wait_for_exit(start_times: Mapping[int, str], timeout_s: float) -> dict[int, str]:
    """Wait for processes to exit, and return those that are still running after the timeout.

    Both `start_times` and the result map a PID to its `start_time()`.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        running = {pid: start for pid, start in start_times.items() if start_time(pid) == start}
        if not running or time.monotonic() >= deadline:
            return running
        time.sleep(0.05)


def pause(pid: int) -> None:
    """Suspend a process, as SIGSTOP does, or raise OSError.

    Windows counts suspensions, so each call needs its own `resume()`.
    """
    if sys.platform == "win32":
        _call_ntdll("NtSuspendProcess", pid)
    else:
        os.kill(pid, signal.SIGSTOP)


def resume(pid: int) -> None:
    """Resume a paused process. Do nothing if it is not paused or has exited."""
    with contextlib.suppress(OSError):
        if sys.platform == "win32":
            _call_ntdll("NtResumeProcess", pid)
        else:
            os.kill(pid, signal.SIGCONT)


if sys.platform == "win32" and __name__ == "__main__":
    _send_ctrl_c(map(int, sys.argv[1:]))
