"""Processes of two users that share a list of addresses and a data directory."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from cache_support.embedded_nodes import free_ports

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.full,
    pytest.mark.skipif(sys.platform == "win32" or os.geteuid() != 0, reason="requires root"),
]

ROOT, SITE_USER = 0, 54321
# The arguments are the user ID, the code to run, the data directory and the addresses.
PROGRAM = """
import encodings.ascii, encodings.idna, glob, logging, os, signal, sys, time
from mesi_cache.blocking import CacheNode  # The other user may be unable to read the modules.
user, code, data_dir, *addresses = sys.argv[1:]
os.setgroups([]), os.setgid(int(user)), os.setuid(int(user))
os.umask(0o077)
logging.basicConfig()
cache = CacheNode(addresses, data_dir=data_dir)
def wait_for_peers(count):
    while len(cache.status()["peers_connected"]) < count:
        time.sleep(0.05)
def crash_after_checkpoint():
    list_segments = lambda: {*glob.glob(f"{data_dir}/*/log-*")}
    segments = list_segments()
    while segments & list_segments():
        cache.set_many(dict.fromkeys("abcdefghijklmnop", 1))
        time.sleep(0.05)
    os.kill(os.getpid(), signal.SIGKILL)
exec(code)
"""


class Site:
    """A program with three addresses, whose directory belongs to `SITE_USER`."""

    def __init__(self, home: Path) -> None:
        os.chown(home, SITE_USER, SITE_USER)
        self.home, self.data_dir = home, home / "var" / "cache"
        self.ports = free_ports(3)

    def run(self, user: int, code: str) -> subprocess.CompletedProcess[str]:
        addresses = [f"127.0.0.1:{port}" for port in self.ports]
        return subprocess.run(
            [sys.executable, "-c", PROGRAM, str(user), code, str(self.data_dir), *addresses],
            cwd=self.home,
            env={**os.environ, "PYTHONPATH": str(Path(__file__).resolve().parents[2])},
            capture_output=True,
            text=True,
            timeout=90,
            check=False,
        )


@pytest.fixture
def site() -> Iterator[Site]:
    with tempfile.TemporaryDirectory() as home:  # Only root can enter the parents of `tmp_path`.
        yield Site(Path(home))


def test_owner_can_use_all_addresses_after_commands_of_root(site: Site) -> None:
    steps = [
        (ROOT, ""),  # This one creates the directories.
        (SITE_USER, ""),
        (ROOT, "crash_after_checkpoint()"),
        (SITE_USER, ""),
    ]
    for count, (user, ending) in enumerate(steps, 1):
        result = site.run(
            user, f"wait_for_peers(2); print(cache.incr('runs'), flush=True); {ending}"
        )
        assert result.stdout == f"{count}\n", result.stderr
        assert "Permission denied" not in result.stderr
        if not ending:  # A kill can come between the creation of a file and its transfer.
            assert {path.stat().st_uid for path in site.home.rglob("*")} == {SITE_USER}


@pytest.mark.parametrize("pattern", ["log-*.bin", "lock", "memory.db"])
def test_worker_names_an_inaccessible_file_and_uses_another_address(
    site: Site, pattern: str
) -> None:
    assert site.run(SITE_USER, "wait_for_peers(2)").returncode == 0
    file = next((site.data_dir / f"127.0.0.1-{site.ports[0]}").glob(pattern))
    os.chown(file, ROOT, ROOT)
    file.write_bytes(file.read_bytes() or b"\0")
    result = site.run(SITE_USER, "wait_for_peers(1); print(cache.url)")
    assert result.stdout == f"http://127.0.0.1:{site.ports[1]}\n", result.stderr
    assert str(file) in result.stderr


@pytest.mark.parametrize("mode", [0o700, 0o755])
def test_another_user_gets_a_cache_error_that_names_the_path(site: Site, mode: int) -> None:
    assert site.run(SITE_USER, "wait_for_peers(2)").returncode == 0
    for directory in (site.home, site.data_dir.parent):
        directory.chmod(0o755)
    site.data_dir.chmod(mode)
    code = "try: cache.get('k')\nexcept sys.modules['mesi_cache'].CacheError as e: print(e)"
    result = site.run(SITE_USER + 1, code)
    assert str(site.data_dir) in result.stdout, result.stderr


def test_owner_can_write_after_root_was_killed_during_a_write(site: Site) -> None:
    assert site.run(SITE_USER, "wait_for_peers(2)").returncode == 0
    for directory in site.data_dir.iterdir():
        (directory / "started.json.new").touch(0o600)
    result = site.run(SITE_USER, "print(cache.incr('runs'))")
    assert result.stdout == "1\n", result.stderr
    assert "Permission denied" not in result.stderr
