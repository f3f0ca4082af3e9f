"""The network between the nodes of one cluster, as a process: python proxies.py SERVICE

It holds one of the test kit's proxies for each node and each port that this node may dial, and
keeps them as the cluster's conditions say. It takes orders from that file alone, so nobody who
cannot write there can break a cluster. Clients reach every node directly.
"""

from __future__ import annotations

import importlib
import json
import os
import sys
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import conditions
import processes
from catalogue import HOST, ROOT, SERVICES, Failed, Service
from conditions import Conditions

KIT = ROOT / "testkit" / "cluster"
POLL_S = 0.05
PATIENCE_S = 30.0
MAX_WAITING = 8  # dials into a partition, a link: it may last an hour, and a Mac allows 256 files


@dataclass(frozen=True)
class Report:
    """What the process says of itself. routes: by node, as rerouted.py takes them."""

    pid: int
    started: str
    routes: dict[str, str]
    applied: dict[str, Any]


def _report_file(service: Service) -> Path:
    return conditions.file_of(service).with_name("proxies.json")


def report(service: Service) -> Report | None:
    """None unless the proxies of `service` run."""
    try:
        found = Report(**json.loads(_report_file(service).read_text(encoding="utf-8")))
    except (OSError, ValueError, TypeError):
        return None
    return found if processes.started_at(found.pid) == found.started else None


def require_kit() -> None:
    """Failed in a copy that has the services alone."""
    if not KIT.is_dir():
        raise Failed(f"{KIT.relative_to(ROOT)} is missing; is this a complete copy?")


def apply(service: Service, wanted: Conditions) -> dict[str, list[str]]:
    """Record `wanted`, and return once the proxies (if it has any) do as it says.

    The answer: by node, what goes before its main.py so that it dials through them.
    """
    absent = wanted.proxied and report(service) is None
    conditions.write(service, wanted)
    if not wanted.proxied:
        return {}
    log = _report_file(service).with_suffix(".log")
    command = [sys.executable, __file__, service.name]
    child = processes.start_detached(command, cwd=service.run, log=log) if absent else None
    deadline = time.monotonic() + PATIENCE_S
    while (found := report(service)) is None or found.applied != asdict(wanted):
        if time.monotonic() > deadline or (child is not None and child.poll() is not None):
            raise Failed(f"the proxies between the {service.name} nodes do not answer; see {log}")
        time.sleep(POLL_S)
    return {name: [str(KIT / "rerouted.py"), routes] for name, routes in found.routes.items()}


def clear(service: Service) -> None:
    """End the proxies of a cluster whose nodes are gone, and forget its conditions."""
    if found := report(service):
        processes.kill(found.pid)
        processes.wait_gone({found.pid: found.started}, PATIENCE_S)
    processes.delete(_report_file(service))
    processes.delete(conditions.file_of(service))


def serve(service: Service) -> None:
    """Until the conditions are forgotten."""
    # These two files alone: their package needs what only the tests install.
    sys.path.append(str(KIT))
    sys.modules["testkit.cluster.ports"] = importlib.import_module("ports")
    link_proxy = importlib.import_module("proxy").LinkProxy
    first = conditions.read(service)
    if first is None:
        raise SystemExit(f"error: {conditions.file_of(service)} cannot be read")
    nodes = service.nodes(first.base, service.data(first.base))
    links = [
        (source.name, target.name, link_proxy(f"{HOST}:{port}", max_waiting=MAX_WAITING))
        for source in nodes
        for target in nodes
        if source != target
        for port in target.ports
    ]
    routes = {
        node.name: ",".join(
            f"{proxy.target}={proxy.address}" for source, _, proxy in links if source == node.name
        )
        for node in nodes
    }
    started = processes.started_at(os.getpid()) or ""
    applied = None
    while conditions.file_of(service).exists():
        wanted = conditions.read(service)
        if wanted is not None and wanted != applied:
            for source, target, proxy in links:
                if source in wanted.partitioned or target in wanted.partitioned:
                    proxy.blackhole()
                else:
                    proxy.heal()
                proxy.delay(wanted.slow_ms.get(source, 0) + wanted.slow_ms.get(target, 0))
            applied = wanted
            done = Report(os.getpid(), started, routes, asdict(wanted))
            _report_file(service).write_text(json.dumps(asdict(done)), encoding="utf-8")
        time.sleep(POLL_S)


if __name__ == "__main__":
    serve(next(service for service in SERVICES if service.name == sys.argv[1]))
