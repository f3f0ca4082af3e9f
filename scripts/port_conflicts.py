"""Explain why a port cannot be used, and find the process that is listening on it."""

import errno
import os
import re
import sys
from pathlib import Path

from nodekit_modules import ports, process_control

_PROC = Path("/proc")
_TCP_LISTEN = "0A"  # The LISTEN state in /proc/net/tcp.
_MAX_COMMAND_LENGTH = 120


def describe_conflict(port: int) -> str | None:
    """Return why no server can listen on `port`, or None if the port is free.

    The text completes a sentence that starts with "Port 8000".
    """
    error = ports.bind_error(port)
    if error is None:
        return None
    if error.errno == errno.EADDRINUSE:
        return f"is in use by {_describe_listener(port)}"
    if error.errno != errno.EACCES:
        return f"cannot be used: {error.strerror}"
    if sys.platform == "win32":
        # WinError 10013. Hyper-V, WSL and Docker reserve port ranges that change at every boot.
        return (
            "is reserved by Windows"
            " (list the ranges with: netsh interface ipv4 show excludedportrange protocol=tcp)"
        )
    return "requires root privileges on this system"


def _describe_listener(port: int) -> str:
    """Return a description such as "pid 123 (nginx)", or "another process" if it is unknown."""
    if sys.platform == "linux":
        pid = _find_listener_in_proc(port)
    elif sys.platform == "win32":
        sockets = process_control.command_output(["netstat", "-ano", "-p", "TCP"])
        match = re.search(rf":{port}\s+\S+\s+LISTENING\s+(\d+)", sockets)
        pid = int(match[1]) if match else None
    else:
        lsof = ["lsof", "-nP", f"-iTCP:{port}", "-sTCP:LISTEN", "-t"]
        pids = process_control.command_output(lsof).split()
        pid = int(pids[0]) if pids else None
    if pid is None:
        return "another process"
    command = _command_line(pid)
    return f"pid {pid} ({command})" if command else f"pid {pid}"


def _find_listener_in_proc(port: int) -> int | None:
    """Look up the listening process in /proc, because minimal systems have neither ss nor lsof."""
    inodes = set()
    for table in ("tcp", "tcp6"):
        try:
            rows = (_PROC / "net" / table).read_text().splitlines()[1:]
        except OSError:
            continue
        for row in rows:
            fields = row.split()
            local_address, state, inode = fields[1], fields[3], fields[9]
            if state == _TCP_LISTEN and int(local_address.rpartition(":")[2], 16) == port:
                inodes.add(f"socket:[{inode}]")
    if not inodes:
        return None
    for process in _PROC.iterdir():
        if not process.name.isdigit():
            continue
        try:
            for descriptor in (process / "fd").iterdir():
                if os.readlink(descriptor) in inodes:
                    return int(process.name)
        except OSError:  # The process has exited or belongs to another user.
            continue
    return None


def _command_line(pid: int) -> str:
    if sys.platform == "linux":
        try:
            cmdline = (_PROC / str(pid) / "cmdline").read_bytes()
        except OSError:
            return ""
        command = cmdline.replace(b"\0", b" ").decode(errors="replace")
    elif sys.platform == "win32":
        tasklist = ["tasklist", "/FI", f"PID eq {pid}", "/FO", "CSV", "/NH"]
        command = process_control.command_output(tasklist).split(",")[0].strip('"')
    else:
        command = process_control.command_output(["ps", "-o", "command=", "-p", str(pid)])
    return command.strip()[:_MAX_COMMAND_LENGTH]
