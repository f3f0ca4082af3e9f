"""The four services as start.sh knows them: which nodes, on which ports, with which flags.

Alone, a service sits on the seed's ports (HTTP 8000…, Raft 7000…); `all` moves the queue, the
cache and the secure store up by 100, 200 and 300, so that the four fit beside each other. PORT_BASE
in the environment moves everything (default 8000; Raft is 1000 below, where that is free).
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import processes
from shells import Shell

ROOT = Path(__file__).resolve().parent.parent
RUN = ROOT / ".run"
HOST = "127.0.0.1"
RAFT_BELOW = 1000


class Failed(Exception):
    """Something a person must know and mend; the message says what."""


@dataclass(frozen=True)
class Node:
    """One process: what follows main.py, and every port that it listens on, HTTP first."""

    name: str
    ports: tuple[int, ...]
    flags: tuple[str, ...]


@dataclass(frozen=True)
class Service:
    """One cluster; `nodes(base, data)` lays it out from the HTTP port `base`, data under `data`.

    first_try: a request to its first node, as the shell writes it.
    """

    name: str
    title: str
    main: Path
    offset: int
    scheme: str
    nodes: Callable[[int, Path], list[Node]]
    first_try: Callable[[Shell, str], str]

    @property
    def run(self) -> Path:
        """Pid files, logs and data of this service."""
        return RUN / self.name

    def data(self, base: int) -> Path:
        """The data of its cluster at the HTTP port `base`."""
        return self.run / "data" / str(base)

    @property
    def names(self) -> list[str]:
        """Those of its nodes, which are the same on any ports."""
        return [node.name for node in self.nodes(8000, self.data(8000))]


def port_base() -> int:
    """PORT_BASE, or the seed's 8000."""
    text = os.environ.get("PORT_BASE", "8000")
    if not text.isdigit() or not 2000 <= int(text) <= 65000:
        raise SystemExit(f"error: PORT_BASE must be a port from 2000 to 65000, not {text!r}")
    return int(text)


def _addresses(base: int, count: int) -> list[str]:
    return [f"{HOST}:{base + place}" for place in range(count)]


def _raft_record(data: Path) -> Path:
    return data / "raft_port"


def raft_base(base: int, data: Path) -> int:
    """The lock manager's first Raft port: 1000 below HTTP, or where `settle_raft` put it."""
    try:
        return int(_raft_record(data).read_text())
    except FileNotFoundError:
        return base - RAFT_BELOW


def settle_raft(base: int, data: Path, is_free: Callable[[int], bool]) -> None:
    """Choose the Raft ports of a lock cluster that has no data yet.

    Nobody types them, so they give way: AirPlay holds 7000 on a Mac, and Windows reserves ranges
    for itself. A cluster that exists stays where it is: its members know each other's addresses.
    """
    if any(data.glob("node*")):
        return
    for first in range(base - RAFT_BELOW, base, 100):
        if all(is_free(first + place) for place in range(3)):
            processes.delete(_raft_record(data))
            if first != base - RAFT_BELOW:
                data.mkdir(parents=True, exist_ok=True)
                _raft_record(data).write_text(f"{first}\n")
            return


def _lock(base: int, data: Path) -> list[Node]:
    first_raft = raft_base(base, data)
    http, raft = _addresses(base, 3), _addresses(first_raft, 3)
    return [
        Node(
            f"node{place + 1}",
            (base + place, first_raft + place),
            (
                f"--id=node{place + 1}",
                f"--raft_addr={raft[place]}",
                f"--http_addr={http[place]}",
                f"--peers={','.join(raft)}",
                f"--peer_http_addrs={','.join(http)}",
                f"--data_dir={data / f'node{place + 1}'}",
            ),
        )
        for place in range(3)
    ]


def _queue(base: int, data: Path) -> list[Node]:
    every = _addresses(base, 3)
    return [
        Node(
            name,
            (base + place,),
            (
                f"--id={name}",
                f"--addr={every[place]}",
                f"--peers={','.join(every)}",
                f"--dataDir={data / name}",
            ),
        )
        for place, name in enumerate(("nodeA", "nodeB", "nodeC"))
    ]


def _cache(base: int, data: Path) -> list[Node]:
    every = _addresses(base, 3)
    return [
        Node(
            name,
            (base + place,),
            (
                f"--addr={every[place]}",
                "--peers=" + ",".join(f"http://{each}" for each in every if each != every[place]),
                "--capacity=10",
                f"--id={name}",
                f"--data_dir={data / name}",
            ),
        )
        for place, name in enumerate(("nodeA", "nodeB", "nodeC"))
    ]


def _secure(base: int, data: Path) -> list[Node]:
    primary, replica = _addresses(base, 2)
    # server.crt and server.key: made by the first node in its working directory, .run/secure.
    return [
        Node(
            "nodeA",
            (base,),
            (
                "--id=nodeA",
                f"--addr={primary}",
                f"--replica=https://{replica}",
                f"--data_dir={data / 'nodeA'}",
            ),
        ),
        Node(
            "nodeB",
            (base + 1,),
            ("--id=nodeB", f"--addr={replica}", f"--data_dir={data / 'nodeB'}"),
        ),
    ]


SERVICES = (
    Service(
        "lock",
        "distributed lock manager (Raft)",
        ROOT / "distributed-lock-py" / "src" / "main.py",
        0,
        "http",
        _lock,
        lambda shell, url: shell.get(f"{url}/status"),
    ),
    Service(
        "queue",
        "message queue (consistent hashing)",
        ROOT / "queue-py" / "main.py",
        100,
        "http",
        _queue,
        lambda shell, url: shell.post(
            f"{url}/produce", '{"queue": "nama-antrean", "body": "isi pesan baru"}'
        ),
    ),
    Service(
        "cache",
        "coherent cache (MESI)",
        ROOT / "cache-py" / "main.py",
        200,
        "http",
        _cache,
        lambda shell, url: shell.post(
            f"{url}/write", '{"key": "nama-kota", "value": "Balikpapan"}'
        ),
    ),
    Service(
        "secure",
        "secure key-value store (TLS, roles, audit)",
        ROOT / "secure-app-py" / "main.py",
        300,
        "https",
        _secure,
        lambda shell, url: shell.post(
            f"{url}/set", '{"key": "kunci1", "value": "berhasil"}', "token-admin-123"
        ),
    ),
)


def chosen(word: str) -> list[Service] | None:
    """The services that `word` (a name or "all") stands for, or None."""
    if word == "all":
        return list(SERVICES)
    return [service for service in SERVICES if service.name == word] or None
