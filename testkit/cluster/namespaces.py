"""Linux network namespaces that have no name and therefore cannot be left behind.

`ip netns add` mounts a namespace in the file system, where it survives a killed test run. These
namespaces are held only by file descriptors, threads and processes. The kernel deletes each one,
with its interfaces, routes and firewall rules, when the last of those is gone.
"""

import functools
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final

CURRENT_NAMESPACE: Final = "/proc/thread-self/ns/net"
# Debian installs ip and nft in /usr/sbin, which is not always on the PATH.
_SEARCH_PATH: Final = os.pathsep.join((os.environ.get("PATH", ""), "/usr/sbin", "/sbin"))


class Namespace:
    """A handle for a network namespace.

    A namespace is a property of a thread. Sockets, threads and child processes stay in the
    namespace of the thread that created them.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    @classmethod
    def current(cls) -> Namespace:
        """Return a new handle for the namespace of the calling thread."""
        return cls(os.open(CURRENT_NAMESPACE, os.O_RDONLY))

    @classmethod
    def create(cls) -> Namespace:
        """Create an empty namespace without entering it."""
        with closing(cls.current()) as previous:
            os.unshare(os.CLONE_NEWNET)
            try:
                return cls.current()
            finally:
                previous.enter()

    @property
    def path(self) -> str:
        """A path by which other programs, such as `ip`, can refer to this namespace."""
        return f"/proc/{os.getpid()}/fd/{self._descriptor}"

    def enter(self) -> None:
        """Move the calling thread into this namespace."""
        os.setns(self._descriptor, os.CLONE_NEWNET)

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Keep the calling thread in this namespace for the duration of a `with` block."""
        with closing(Namespace.current()) as previous:
            self.enter()
            try:
                yield
            finally:
                previous.enter()

    def ip(self, *commands: str) -> None:
        """Run `ip` commands in this namespace."""
        self._run("ip", ["-batch", "-"], "\n".join(commands))

    def nft(self, script: str) -> None:
        """Apply an nftables script to this namespace in one transaction."""
        self._run("nft", ["-f", "-"], script)

    def sysctl(self, name: str, value: int) -> None:
        """Set a parameter of this namespace, given its path below /proc/sys/net."""
        with self.entered():
            Path("/proc/sys/net", name).write_text(str(value))

    def _run(self, program: str, arguments: list[str], script: str) -> None:
        command = [shutil.which(program, path=_SEARCH_PATH) or program, *arguments]
        with self.entered():
            result = subprocess.run(
                command, input=script + "\n", capture_output=True, text=True, check=False
            )
        if result.returncode != 0:
            raise OSError(f"{program} failed: {result.stderr.strip()}")

    def close(self) -> None:
        """Release this handle."""
        os.close(self._descriptor)


@functools.cache
def namespaces_unavailable() -> str | None:
    """Return the reason why network namespaces cannot be used here, or None if they can."""
    if sys.platform == "linux":
        return _check_linux()
    else:  # noqa: RET505 - mypy needs the branch to treat this as a platform check
        return "network namespaces require Linux"


def _check_linux() -> str | None:
    if os.geteuid() != 0:
        return "network namespaces require root"
    for program, package in (("ip", "iproute2"), ("nft", "nftables")):
        if shutil.which(program, path=_SEARCH_PATH) is None:
            return f"network namespaces require the package {package}"
    try:
        with closing(Namespace.create()) as namespace:
            namespace.sysctl("ipv4/ip_forward", 1)
            namespace.ip("link add name one type veth peer name two", "tuntap add three mode tun")
            namespace.nft("add table ip probe")
    except OSError as error:
        return f"this system does not permit network namespaces: {error}"
    return None
