"""Machines that boot the real systemd, on a network that has no connection to the outside."""

import os
import shlex
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import psutil

from testkit.cluster.namespaces import Namespace

TIMEOUT_S = 600
ADDRESSES = {f"host{number}": f"10.0.0.{number}" for number in (1, 2, 3, 4)}


class Machine:
    """A `systemd-nspawn` container with the user `ops`, who may use sudo."""

    def __init__(self, name: str, root: Path, namespace: Namespace, groups: list[Path]) -> None:
        self.name, self.root, self.namespace = name, root, namespace
        self._groups = groups
        self._container: subprocess.Popen[bytes] | None = None
        self._systemd: psutil.Process | None = None

    def power_on(self) -> None:
        """Begin to boot."""
        script = ""
        for parent in self._groups:  # Each boot needs empty control groups.
            group = tempfile.mkdtemp(dir=parent)
            os.chmod(group, 0o755)  # noqa: S103
            script += f"echo $$ > {shlex.quote(group)}/cgroup.procs; "
        command = ["sh", "-ec", f'{script}exec "$@"', "sh"]
        command += ["systemd-nspawn", "--quiet", "--boot", f"--directory={self.root}"]
        command += ["--register=no", "--keep-unit", "--console=passive", "--resolv-conf=off"]
        command += ["--link-journal=no", f"--network-namespace-path={self.namespace.path}"]
        self._container = subprocess.Popen(command, stdin=subprocess.DEVNULL)
        self._systemd = None

    def wait_for_boot(self) -> None:
        """Wait until the boot has no jobs left."""
        deadline_s = time.monotonic() + TIMEOUT_S
        while self._systemd is None:
            assert self._container.poll() is None, f"{self.name} did not boot"
            assert time.monotonic() < deadline_s, f"{self.name} did not boot"
            children = psutil.process_iter(["ppid", "name"])
            wanted = {"ppid": self._container.pid, "name": "systemd"}
            self._systemd = next((child for child in children if child.info == wanted), None)
            time.sleep(0.1)
        self.until("systemctl is-system-running | grep -E 'running|degraded'")

    def cut_power(self) -> None:
        """End all of the machine's processes without a shutdown."""
        if self._container is not None and self._container.poll() is None:
            for child in psutil.Process(self._container.pid).children():
                child.kill()
            self._container.wait(TIMEOUT_S)

    def shut_down(self) -> None:
        """Stop the machine in an orderly way."""
        self._container.terminate()
        self._container.wait(TIMEOUT_S)

    def run(self, script: str, *, user: str = "root", exit_code: int = 0) -> str:
        """Run a script in the user's home directory, and return its output."""
        enter = [
            "nsenter",
            "--target",
            str(self._systemd.pid),
            *["-m", "-u", "-i", "-n", "-p", "-r", "-w"],
        ]
        result = subprocess.run(
            [
                *enter,
                "/usr/sbin/runuser",
                "-u",
                user,
                "--",
                "bash",
                "-lec",
                f"cd ~{user}\n{script}",
            ],
            env={"PATH": "/usr/sbin:/usr/bin", "LANG": "C.UTF-8"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        assert result.returncode == exit_code, f"{script}\n{result.stdout}{result.stderr}"
        return result.stdout.strip()

    def until(self, condition: str, *, user: str = "root") -> str:
        """Repeat a command until it succeeds."""
        script = f"until {condition}; do [ $SECONDS -lt 120 ]; sleep 0.5; done"
        return self.run(script, user=user)


@contextmanager
def booted_machines(image: Path, directory: Path) -> Iterator[list[Machine]]:
    """Boot `host1` to `host4`. Their changes to the root `image` go to `directory`."""
    hosts = "".join(f"{address} {name}\n" for name, address in ADDRESSES.items())
    with ExitStack() as stack:
        switch = stack.enter_context(closing(Namespace.create()))
        switch.ip("link add bridge0 type bridge", "link set bridge0 up")
        machines, groups = [], stack.enter_context(_control_groups())
        for name, address in ADDRESSES.items():
            namespace = stack.enter_context(closing(Namespace.create()))
            switch.ip(
                f"link add {name} type veth peer name eth0 netns {namespace.path}",
                f"link set {name} master bridge0 up",
            )
            namespace.ip(f"address add {address}/24 dev eth0", "link set eth0 up", "link set lo up")
            root = stack.enter_context(_overlay(image, directory / name))
            (root / "etc/hostname").write_text(name)
            (root / "etc/hosts").write_text(f"127.0.0.1 localhost\n{hosts}")
            machines.append(machine := Machine(name, root, namespace, groups))
            stack.callback(machine.cut_power)
            machine.power_on()
        for machine in machines:
            machine.wait_for_boot()
        yield machines


@contextmanager
def _overlay(image: Path, root: Path) -> Iterator[Path]:
    changes, work = root.with_suffix(".changes"), root.with_suffix(".work")
    for path in (root, changes, work):
        path.mkdir(0o755)
    options = f"lowerdir={image},upperdir={changes},workdir={work}"
    subprocess.run(["mount", "-t", "overlay", "-o", options, "overlay", root], check=True)
    try:
        yield root
    finally:
        subprocess.run(["umount", root], check=True)


@contextmanager
def _control_groups() -> Iterator[list[Path]]:
    """Yield a new group below this process's own, in each hierarchy that systemd uses."""
    top = Path("/sys/fs/cgroup")
    unified = top if (top / "cgroup.procs").exists() else top / "unified"
    mounts = {"": unified, "name=systemd": top / "systemd"}
    rows = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    groups = [
        Path(tempfile.mkdtemp(prefix="machines-", dir=f"{mounts[hierarchy]}{path}"))
        for _, hierarchy, path in rows
        if hierarchy in mounts
    ]
    try:
        yield groups
    finally:
        for group in groups:
            for directory, _, _ in os.walk(group, topdown=False):
                os.rmdir(directory)
