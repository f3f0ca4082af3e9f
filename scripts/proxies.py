"""A background process that relays, delays or drops the traffic between the nodes of a cluster.

    python proxies.py SERVICE

The process runs one testkit proxy for each node and each peer that the node may connect to.
It polls the cluster's conditions file and configures the proxies to match. There is no control
port, so injecting a fault requires write access to that file.

Clients bypass the proxies. So do a lock node's requests to the HTTP ports of its peers, which it
sends only on behalf of clients. Each lock dashboard therefore shows both sides of a partition.
"""

import importlib
import json
import os
import sys
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from conditions import Conditions, conditions_file, read_conditions, write_conditions
from nodekit_modules import files, process_control
from processes import start_detached
from services import HOST, ROOT, SERVICES, ScriptError, Service

TESTKIT_CLUSTER = ROOT / "testkit" / "cluster"
LAUNCHER = TESTKIT_CLUSTER / "proxy_launcher.py"
POLL_INTERVAL_S = 0.05
TIMEOUT_S = 30.0
# The number of connections that a partitioned link keeps open. A partition may last for an hour,
# and macOS allows only 256 open files per process by default.
MAX_WAITING_CONNECTIONS = 8


@dataclass(frozen=True)
class ProxyStatus:
    """The status that the proxy process publishes in proxies.json.

    Attributes:
        pid: The process ID.
        started: The start time of the process.
        routes: For each node, the comma-separated `peer address=proxy address` pairs that are
            passed to proxy_launcher.py.
        applied: The conditions that are in effect.
    """

    pid: int
    started: str
    routes: dict[str, str]
    applied: dict[str, Any]


def _status_file(service: Service) -> Path:
    return conditions_file(service).with_name("proxies.json")


def read_status(service: Service) -> ProxyStatus | None:
    """Return the status of a cluster's proxy process, or None if it is not running."""
    try:
        status = ProxyStatus(**json.loads(_status_file(service).read_text(encoding="utf-8")))
    except OSError, ValueError, TypeError:
        return None
    return status if process_control.start_time(status.pid) == status.started else None


def require_testkit() -> None:
    """Raise ScriptError if the checkout lacks testkit, which provides the proxies."""
    if not TESTKIT_CLUSTER.is_dir():
        missing = TESTKIT_CLUSTER.relative_to(ROOT)
        raise ScriptError(f"{missing} is missing. Use a complete checkout of the repository.")


def apply(service: Service, conditions: Conditions) -> dict[str, list[str]]:
    """Store the conditions, start the proxy process if needed, and wait until they are in effect.

    Returns:
        For each node, the arguments to put before main.py so that the node uses the proxies. The
        result is empty if the cluster runs without proxies.
    """
    must_start = conditions.proxied and read_status(service) is None
    write_conditions(service, conditions)
    if not conditions.proxied:
        return {}
    log = _status_file(service).with_suffix(".log")
    command = [sys.executable, __file__, service.name]
    child = start_detached(command, cwd=service.run_dir, log=log) if must_start else None
    deadline = time.monotonic() + TIMEOUT_S
    while (status := read_status(service)) is None or status.applied != asdict(conditions):
        if time.monotonic() > deadline or (child is not None and child.poll() is not None):
            raise ScriptError(
                f"the proxies of the {service.name} cluster do not respond; see {log}"
            )
        time.sleep(POLL_INTERVAL_S)
    return {name: [str(LAUNCHER), routes] for name, routes in status.routes.items()}


def clear(service: Service) -> None:
    """Stop the proxy process of a stopped cluster and delete its conditions."""
    if status := read_status(service):
        process_control.kill(status.pid)
        process_control.wait_for_exit({status.pid: status.started}, TIMEOUT_S)
    files.unlink(_status_file(service), missing_ok=True)
    files.unlink(conditions_file(service), missing_ok=True)


def serve(service: Service) -> None:
    """Run the proxies until the conditions file is deleted."""
    # Importing the testkit.cluster package would require the test dependencies, so load its
    # proxy.py as a top-level module. That file imports ports.py by its full name, hence the alias.
    sys.path.append(str(TESTKIT_CLUSTER))
    sys.modules["testkit.cluster.ports"] = importlib.import_module("ports")
    proxy_class = importlib.import_module("proxy").LinkProxy
    initial_conditions = read_conditions(service)
    if initial_conditions is None:
        raise SystemExit(f"error: cannot read {conditions_file(service)}")
    nodes = service.nodes(initial_conditions.base, service.data_dir(initial_conditions.base))
    links = [
        (
            source.name,
            target.name,
            # The last port is the Raft port of a lock node, and the only port of any other node.
            proxy_class(f"{HOST}:{target.ports[-1]}", max_waiting=MAX_WAITING_CONNECTIONS),
        )
        for source in nodes
        for target in nodes
        if source != target
    ]
    routes = {
        node.name: ",".join(
            f"{proxy.target}={proxy.address}" for source, _, proxy in links if source == node.name
        )
        for node in nodes
    }
    start_time = process_control.start_time(os.getpid()) or ""
    applied_conditions = None
    while conditions_file(service).exists():
        requested_conditions = read_conditions(service)
        if requested_conditions is not None and requested_conditions != applied_conditions:
            for source, target, proxy in links:
                if (
                    source in requested_conditions.partitioned
                    or target in requested_conditions.partitioned
                ):
                    proxy.blackhole()
                else:
                    proxy.heal()
                proxy.delay(
                    requested_conditions.slow_ms.get(source, 0)
                    + requested_conditions.slow_ms.get(target, 0)
                )
            applied_conditions = requested_conditions
            status = ProxyStatus(os.getpid(), start_time, routes, asdict(applied_conditions))
            _status_file(service).write_text(json.dumps(asdict(status)), encoding="utf-8")
        time.sleep(POLL_INTERVAL_S)


if __name__ == "__main__":
    serve(next(service for service in SERVICES if service.name == sys.argv[1]))
