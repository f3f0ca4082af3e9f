"""What start and stop need to know about processes and ports, on Linux, macOS and Windows.

Standard library only: this runs before anything is installed. A process is named by its id *and*
the moment it started, because an id alone is reused and a stale pid file must never get a stranger
killed.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

_PROC = Path("/proc")
_DYING_S = 5.0
_SCANNING_S = 2.0
_CTRL_C = Path(__file__).with_name("ctrl_c.py")
if sys.platform == "win32":
    # A console of its own without a window. (A process group of its own would be deaf to Ctrl-C.)
    _OWN_CONSOLE = subprocess.CREATE_NO_WINDOW
    _KILL = signal.SIGTERM  # os.kill means TerminateProcess for it
else:
    _OWN_CONSOLE = 0
    _KILL = signal.SIGKILL


def say(text: str) -> None:
    """Print a line at once, as long as somebody reads: after `start | head -3` the work goes on.

    A redirected output on Windows is in a code page; what it lacks (in a path, say) is escaped.
    """
    encoding = sys.stdout.encoding or "utf-8"
    try:
        print(text.encode(encoding, "backslashreplace").decode(encoding), flush=True)
    except OSError:  # EPIPE; EINVAL on Windows
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, sys.stdout.fileno())
        os.close(nowhere)


def patiently(change: Callable[[], object]) -> None:
    """A rename or a deletion, which Windows refuses while a virus scanner has the file open."""
    deadline = time.monotonic() + _SCANNING_S
    while True:
        try:
            change()
        except PermissionError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.02)
        else:
            return


def delete(path: Path) -> None:
    """Remove a file, if it is there."""
    patiently(lambda: path.unlink(missing_ok=True))


def start_detached(argv: list[str], cwd: Path, log: Path) -> subprocess.Popen[bytes]:
    """Start `argv` so that it outlives this script and its terminal; it appends to `log`, UTF-8."""
    environment = {**os.environ, "PYTHONUNBUFFERED": "1", "PYTHONIOENCODING": "utf-8"}
    with log.open("ab") as sink:
        return subprocess.Popen(
            argv,
            cwd=cwd,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=sink,
            stderr=sink,
            start_new_session=True,  # setsid(2); Windows ignores it. macOS has no setsid(1)
            creationflags=_OWN_CONSOLE,
        )


if sys.platform == "win32":
    import ctypes
    from ctypes import wintypes

    _STILL_ACTIVE = 259
    _QUERY_LIMITED = 0x1000
    _SNAP_PROCESSES = 0x2

    def started_at(pid: int) -> str | None:
        """When the live process `pid` started; None when there is no such process."""
        kernel = ctypes.WinDLL("kernel32", use_last_error=True)
        kernel.OpenProcess.restype = wintypes.HANDLE
        handle = kernel.OpenProcess(_QUERY_LIMITED, False, pid)
        if not handle:
            return None
        handle = wintypes.HANDLE(handle)
        try:
            code = wintypes.DWORD()
            if not kernel.GetExitCodeProcess(handle, ctypes.byref(code)):
                return None
            if code.value != _STILL_ACTIVE:
                return None
            created, *others = (wintypes.FILETIME() for _ in range(4))
            refs = [ctypes.byref(each) for each in (created, *others)]
            if not kernel.GetProcessTimes(handle, *refs):
                return None
            return f"{created.dwHighDateTime:08x}{created.dwLowDateTime:08x}"
        finally:
            kernel.CloseHandle(handle)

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

    def family(pid: int) -> list[int]:
        """A virtual environment's python.exe only waits: the node is its child."""
        born = started_at(pid)
        if born is None:
            return []
        kernel = ctypes.WinDLL("kernel32", use_last_error=True)
        kernel.CreateToolhelp32Snapshot.restype = wintypes.HANDLE
        children = []
        entry = _Entry(size=ctypes.sizeof(_Entry))
        snapshot = wintypes.HANDLE(kernel.CreateToolhelp32Snapshot(_SNAP_PROCESSES, 0))
        more = kernel.Process32FirstW(snapshot, ctypes.byref(entry))
        while more:
            if entry.parent == pid and entry.program.lower().startswith("python"):
                children.append(entry.pid)
            more = kernel.Process32NextW(snapshot, ctypes.byref(entry))
        kernel.CloseHandle(snapshot)
        # What is older than its parent is the child of an earlier process with that id.
        return [pid, *(each for each in children if (started_at(each) or "") >= born)]

else:

    def family(pid: int) -> list[int]:
        """The processes that make up a node: here only one."""
        return [pid]

    def started_at(pid: int) -> str | None:
        """When the live process `pid` started; None when there is no such process.

        A zombie counts as gone: in a container without an init nobody reaps our orphans.
        """
        if (_PROC / "self" / "stat").exists():
            try:
                text = (_PROC / str(pid) / "stat").read_text()
            except OSError:
                return None
            # The command's name may hold blanks and parentheses; what follows its last ")" may not.
            fields = text.rpartition(")")[2].split()
            return None if fields[0] in "ZX" else fields[19]
        shown = _output(["ps", "-o", "stat=,lstart=", "-p", str(pid)]).split(None, 1)
        if len(shown) < 2 or shown[0].startswith("Z"):
            return None
        return shown[1].strip()


def terminate(pids: list[int]) -> None:
    """Ask processes to finish: by SIGTERM, on Windows as Ctrl-C does.

    What cannot be asked (gone meanwhile, or another user's) shows in `wait_gone`.
    """
    if sys.platform == "win32":
        if pids:
            command = [sys.executable, str(_CTRL_C), *map(str, pids)]
            subprocess.run(command, creationflags=_OWN_CONSOLE, check=False)
        return
    for pid in pids:
        with contextlib.suppress(OSError):
            os.kill(pid, signal.SIGTERM)


def kill(pid: int) -> None:
    """End `pid` at once; on Windows its child first, which would hold the ports a moment longer."""
    for member in reversed(family(pid)):
        started = started_at(member)
        with contextlib.suppress(OSError):
            os.kill(member, _KILL)
        if member != pid and started:
            wait_gone({member: started}, _DYING_S)


def wait_gone(identities: dict[int, str], wait_s: float) -> dict[int, str]:
    """Wait until none of the processes (pid -> its start) lives, or `wait_s`; return those left."""
    deadline = time.monotonic() + wait_s
    while True:
        left = {pid: start for pid, start in identities.items() if started_at(pid) == start}
        if not left or time.monotonic() >= deadline:
            return left
        time.sleep(0.05)


def port_trouble(port: int) -> str | None:
    """Why no server can listen on 127.0.0.1:`port` now, for a person to read; None if one can."""
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        if sys.platform == "win32":
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_EXCLUSIVEADDRUSE, 1)
        else:  # without it the remains of closed connections would count as taken
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError as error:
            return _refusal(port, error)
    return None


def _refusal(port: int, error: OSError) -> str:
    if error.errno == errno.EADDRINUSE:
        return f"is taken by {port_holder(port)}"
    if error.errno != errno.EACCES:
        return f"cannot be used: {error.strerror}"
    if sys.platform == "win32":
        # WinError 10013. Hyper-V, WSL and Docker take whole ranges, others at each start.
        return (
            "is reserved by Windows, though nobody listens there"
            " (netsh interface ipv4 show excludedportrange protocol=tcp lists what is)"
        )
    return "is for root alone on this system"


def port_is_free(port: int) -> bool:
    """Whether a server could listen on 127.0.0.1:`port` now."""
    return port_trouble(port) is None


def port_holder(port: int) -> str:
    """Who listens on `port`, for a person to read: "pid 123 (nginx)", or "another process"."""
    pid = None
    if sys.platform == "linux":
        pid = _linux_listener(port)
    elif sys.platform == "win32":
        found = re.search(
            rf":{port}\s+\S+\s+LISTENING\s+(\d+)", _output(["netstat", "-ano", "-p", "TCP"])
        )
        pid = int(found[1]) if found else None
    else:
        shown = _output(["lsof", "-nP", f"-iTCP:{port}", "-sTCP:LISTEN", "-t"]).split()
        pid = int(shown[0]) if shown else None
    if pid is None:
        return "another process"
    name = _command(pid)
    return f"pid {pid} ({name})" if name else f"pid {pid}"


def _linux_listener(port: int) -> int | None:
    """The pid that listens on `port`, read from /proc: a bare machine has neither ss nor lsof."""
    inodes = set()
    for table in ("tcp", "tcp6"):
        try:
            rows = (_PROC / "net" / table).read_text().splitlines()[1:]
        except OSError:
            continue
        for row in rows:
            field = row.split()
            if field[3] == "0A" and int(field[1].rpartition(":")[2], 16) == port:
                inodes.add(f"socket:[{field[9]}]")
    if not inodes:
        return None
    for process in _PROC.iterdir():
        if not process.name.isdigit():
            continue
        try:
            for descriptor in (process / "fd").iterdir():
                # Another user's process cannot be looked into; the port is then just "taken".
                if os.readlink(descriptor) in inodes:
                    return int(process.name)
        except OSError:
            continue
    return None


def _command(pid: int) -> str:
    if sys.platform == "linux":
        try:
            raw = (_PROC / str(pid) / "cmdline").read_bytes()
        except OSError:
            return ""
        text = raw.replace(b"\0", b" ").decode(errors="replace")
    elif sys.platform == "win32":
        shown = _output(["tasklist", "/FI", f"PID eq {pid}", "/FO", "CSV", "/NH"])
        text = shown.split(",")[0].strip('"')
    else:
        text = _output(["ps", "-o", "command=", "-p", str(pid)])
    return text.strip()[:120]


def _output(argv: list[str]) -> str:
    try:
        # ps prints times in the caller's language and zone; the same process must read the same.
        plain = {**os.environ, "LC_ALL": "C", "TZ": "UTC"}
        done = subprocess.run(
            argv, capture_output=True, text=True, timeout=10, check=False, env=plain
        )
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return done.stdout


class FileLock:
    """One start, stop or install at a time in a copy; the system drops it with its process."""

    def __init__(self, path: Path, waiting: str) -> None:
        self._path = path
        self._waiting = waiting

    def __enter__(self) -> None:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._file = self._path.open("a+b")
        said = False
        while not self._try():
            if not said:
                sys.stderr.write(f"{self._waiting}\n")
                said = True
            time.sleep(0.2)

    def _try(self) -> bool:
        try:
            if sys.platform == "win32":
                import msvcrt

                self._file.seek(0)
                msvcrt.locking(self._file.fileno(), msvcrt.LK_NBLCK, 1)
            else:
                import fcntl

                fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            return False
        return True

    def __exit__(self, *_: object) -> None:
        self._file.close()
