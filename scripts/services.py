"""The nodes, ports and command-line flags with which the scripts start each service.

A service that is started alone uses HTTP ports from 8000. When all four are started together, the
ports of the queue, the cache and the secure store are 100, 200 and 300 higher. The lock manager's
Raft ports are 1000 below its HTTP ports. The PORT_BASE environment variable moves all ports.

The flags are the ones in the services' READMEs. nodekit's `cli/layouts.py` builds them.
"""

import os
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from nodekit_modules import files, layouts, ports
from shells import Shell

ROOT = Path(__file__).resolve().parent.parent
RUN_DIR = ROOT / ".run"
HOST = layouts.HOST
RAFT_PORT_OFFSET = -1000

# The secure store accepts these public demo tokens only on a loopback address.
ADMIN_TOKEN, USER_TOKEN = "token-admin-123", "token-user-ABC"


class ScriptError(Exception):
    """A failure that is reported to the user as one message, without a traceback."""


@dataclass(frozen=True)
class Service:
    """The description of one service's cluster.

    Attributes:
        name: The name used on the command line.
        title: The name shown to the user.
        main_file: Path of the service's main.py.
        port_offset: Distance of its first port from PORT_BASE when all four services run together.
        scheme: "http" or "https".
        nodes: A function that returns the nodes, given the first HTTP port and the data directory.
        example_request: A function that returns a command for the user to try, given the shell and
            a node's URL.
    """

    name: str
    title: str
    main_file: Path
    port_offset: int
    scheme: str
    nodes: Callable[[int, Path], list[layouts.NodeSpec]]
    example_request: Callable[[Shell, str], str]

    @property
    def run_dir(self) -> Path:
        """The directory for this service's PID files, logs and data."""
        return RUN_DIR / self.name

    def data_dir(self, base_port: int) -> Path:
        """Return the data directory of the cluster whose first HTTP port is `base_port`."""
        return self.run_dir / "data" / str(base_port)

    @property
    def node_names(self) -> list[str]:
        """The names of the nodes, which do not depend on the ports."""
        return [node.name for node in self.nodes(8000, self.data_dir(8000))]


def port_base() -> int:
    """Return the value of PORT_BASE, which defaults to 8000."""
    text = os.environ.get("PORT_BASE", "8000")
    if not text.isdigit() or not 2000 <= int(text) <= 65000:
        raise SystemExit(f"error: PORT_BASE must be a port from 2000 to 65000, not {text!r}")
    return int(text)


def _raft_port_file(data_dir: Path) -> Path:
    return data_dir / "raft_port"


def _first_raft_port(base_port: int, data_dir: Path) -> int:
    """Return the port that `choose_raft_ports` recorded, or the default."""
    try:
        return int(_raft_port_file(data_dir).read_text())
    except FileNotFoundError:
        return base_port + RAFT_PORT_OFFSET


def choose_raft_ports(base_port: int, data_dir: Path) -> None:
    """Choose free Raft ports for a new lock cluster, and record them if they are not the default.

    The default is often unavailable: AirPlay listens on 7000 on macOS, and Windows reserves port
    ranges. Users never type Raft ports, so moving them is harmless. An existing cluster keeps its
    ports, because its members have stored each other's addresses.
    """
    if any(data_dir.glob("node*")):
        return
    default_port = base_port + RAFT_PORT_OFFSET
    for first_port in range(default_port, base_port, 100):
        if all(ports.is_free(first_port + index) for index in range(3)):
            files.unlink(_raft_port_file(data_dir), missing_ok=True)
            if first_port != default_port:
                data_dir.mkdir(parents=True, exist_ok=True)
                _raft_port_file(data_dir).write_text(f"{first_port}\n")
            return


def _lock_nodes(base_port: int, data_dir: Path) -> list[layouts.NodeSpec]:
    return layouts.plan_lock(base_port, 3, data_dir, _first_raft_port(base_port, data_dir))


def _queue_nodes(base_port: int, data_dir: Path) -> list[layouts.NodeSpec]:
    return layouts.plan_queue(base_port, 3, data_dir)


def _cache_nodes(base_port: int, data_dir: Path) -> list[layouts.NodeSpec]:
    nodes = layouts.plan_cache(base_port, 3, data_dir)
    return [replace(node, flags=(*node.flags, "--capacity=10")) for node in nodes]


def _secure_nodes(base_port: int, data_dir: Path) -> list[layouts.NodeSpec]:
    # The first node creates server.crt and server.key in the working directory, .run/secure.
    return layouts.plan_store(base_port, 2, data_dir)


SERVICES = (
    Service(
        name="lock",
        title="distributed lock manager (Raft)",
        main_file=ROOT / "distributed-lock-py" / "src" / "main.py",
        port_offset=0,
        scheme="http",
        nodes=_lock_nodes,
        example_request=lambda shell, url: shell.get(f"{url}/status"),
    ),
    Service(
        name="queue",
        title="message queue (consistent hashing)",
        main_file=ROOT / "queue-py" / "main.py",
        port_offset=100,
        scheme="http",
        nodes=_queue_nodes,
        example_request=lambda shell, url: shell.post(
            f"{url}/produce", '{"queue": "nama-antrean", "body": "isi pesan baru"}'
        ),
    ),
    Service(
        name="cache",
        title="coherent cache (MESI)",
        main_file=ROOT / "cache-py" / "main.py",
        port_offset=200,
        scheme="http",
        nodes=_cache_nodes,
        example_request=lambda shell, url: shell.post(
            f"{url}/write", '{"key": "nama-kota", "value": "Balikpapan"}'
        ),
    ),
    Service(
        name="secure",
        title="secure key-value store (TLS, roles, audit)",
        main_file=ROOT / "secure-app-py" / "main.py",
        port_offset=300,
        scheme="https",
        nodes=_secure_nodes,
        example_request=lambda shell, url: shell.post(
            f"{url}/set", '{"key": "kunci1", "value": "berhasil"}', ADMIN_TOKEN
        ),
    ),
)
SERVICE_CHOICES = "|".join(["all", *(service.name for service in SERVICES)])


def select_services(name: str) -> list[Service] | None:
    """Return the services that a service name or "all" selects, or None for an unknown name."""
    if name == "all":
        return list(SERVICES)
    return [service for service in SERVICES if service.name == name] or None
