"""A server that imports a program once and then forks a process for each node.

Usage: `python -P fork_server.py FD MAIN.py...`, where FD is the socket on which forked.py sends its
requests.

Most of a node's startup time goes to imports, which take about half a second of CPU time. The fork
server pays that cost once for all nodes. Each child runs the program's own file as `__main__`, with
the requested arguments, environment and working directory.

This file runs as a script and must not import testkit.
"""

import ast
import ctypes
import gc
import importlib
import importlib.util
import json
import os
import runpy
import select
import signal
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

PR_SET_PDEATHSIG = 1  # The prctl() option that sends a process a signal when its parent dies.
# The node's stdout, its stderr, a pipe for its PID and exit code, and its network namespace.
FDS_PER_REQUEST = 4
SYS_PIDFD_OPEN = 434  # The number of this system call on x86 and ARM.


def preload(program: str) -> None:
    """Import the modules that `program` imports, including those it imports inside functions."""
    sys.path.insert(0, str(Path(program).parent))
    try:
        # Any name other than "__main__" runs the imports without starting the program.
        runpy.run_path(program, run_name="preloaded")
        for statement in ast.walk(ast.parse(Path(program).read_bytes())):
            if isinstance(statement, ast.ImportFrom) and statement.module:
                importlib.import_module(statement.module)
                # A node runs the service's `server` module, which the CLI imports lazily.
                server = f"{statement.module.partition('.')[0]}.server"
                if "." in statement.module and importlib.util.find_spec(server):
                    importlib.import_module(server)
    finally:
        sys.path.pop(0)


def enter_network_namespace(descriptor: int) -> None:
    """Move this process into a network namespace. Changing the namespace requires root."""
    if os.path.samestat(os.fstat(descriptor), os.stat("/proc/self/ns/net")):
        return
    os.setns(descriptor)


def open_pidfd(pid: int) -> int:
    """Call pidfd_open(2), which `os` lacks if Python was built for an old C library."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(SYS_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), "pidfd_open failed")
    return descriptor


def serve(control: socket.socket) -> dict[str, Any]:
    """Fork a child for each request on the control socket.

    This function returns only in a child process, where it returns that child's request.
    """
    children: dict[int, tuple[int, int]] = {}  # Maps a pidfd to the PID and the status pipe.
    poller = select.poll()
    poller.register(control, select.POLLIN)
    while True:
        for ready_fd, _ in poller.poll():
            if ready_fd != control.fileno():  # A child has exited, so report its exit code.
                poller.unregister(ready_fd)
                pid, status_fd = children.pop(ready_fd)
                exit_code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
                with suppress(BrokenPipeError):
                    os.write(status_fd, b"%d\n" % exit_code)
                os.close(status_fd)
                os.close(ready_fd)
                continue
            # A request is a 4-byte length followed by JSON. The file descriptors arrive as
            # ancillary data with the length.
            length_prefix, descriptors, _, _ = socket.recv_fds(
                control, 4, FDS_PER_REQUEST, socket.MSG_WAITALL
            )
            if not length_prefix:  # The test process has exited. PR_SET_PDEATHSIG kills the nodes.
                os._exit(0)
            request: dict[str, Any] = json.loads(
                control.recv(int.from_bytes(length_prefix, "big"), socket.MSG_WAITALL)
            )
            stdout_fd, stderr_fd, status_fd, namespace_fd = descriptors
            server_pid, pid = os.getpid(), os.fork()
            if pid == 0:
                ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
                if os.getppid() != server_pid:  # The server died before prctl() took effect.
                    os._exit(1)
                os.dup2(stdout_fd, 1)
                os.dup2(stderr_fd, 2)
                enter_network_namespace(namespace_fd)
                control.detach()
                os.closerange(3, max(map(int, os.listdir("/proc/self/fd"))) + 1)
                return request
            os.close(stdout_fd)
            os.close(stderr_fd)
            os.close(namespace_fd)
            os.write(status_fd, b"%d\n" % pid)
            pidfd = open_pidfd(pid)
            children[pidfd] = pid, status_fd
            poller.register(pidfd, select.POLLIN)


def main() -> None:
    """Preload the programs, serve fork requests, and run the requested program in each child."""
    control = socket.socket(fileno=int(sys.argv[1]))
    # Only the nodes and the test process handle Ctrl-C.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    for program in sys.argv[2:]:
        # If an import fails here, it fails again in the node, which then reports the error.
        with suppress(Exception):
            preload(program)
    gc.collect()
    # Keep the children's garbage collectors from touching, and thus copying, shared pages.
    gc.freeze()
    request = serve(control)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    os.environ.clear()
    os.environ.update(request["env"])
    os.chdir(request["cwd"])
    program = request["argv"][0]
    sys.argv = request["argv"]
    sys.path.insert(0, str(Path(program).resolve().parent))
    runpy.run_path(program, run_name="__main__")


if __name__ == "__main__":
    main()
