"""HAProxy in front of all services, with the configuration of deploy/haproxy.cfg."""

import os
import re
import signal
from collections.abc import Sequence
from typing import Final

from testkit.cluster import NodeProcess, until
from testkit.fault_table.workloads import ROOT
from testkit.rehearsal.deployment.authority import Authority
from testkit.rehearsal.deployment.service import Service
from testkit.rehearsal.deployment.workspace import OWN_SESSION, Workspace, replace_file

_LOADED: Final = "Loading success"


def _backend(service: Service) -> str:
    return "store" if service.name == "secure" else service.name


def proxy_url(service: Service) -> str:
    """Return the URL at which the proxy serves a service."""
    return f"https://127.0.0.1/{_backend(service)}/"


class Proxy:
    """The proxy, which runs in the clients' network namespace."""

    def __init__(self, workspace: Workspace, services: Sequence[Service]) -> None:
        self._workspace = workspace
        self._services = services
        self._directory = workspace.root / "proxy"
        self._authority = Authority(workspace, self._directory)
        self.trust_file = self._directory / "ca.crt"
        argv = [OWN_SESSION, "haproxy", "-W", "-db", "-n", "500", "-f", "haproxy.cfg"]
        self._process = NodeProcess(
            "proxy", argv, log=workspace.root / "proxy.log", cwd=self._directory
        )

    async def start(self) -> None:
        """Create the proxy's certificate, and start it."""
        await self._authority.create()
        await self.issue_certificate()
        self._configure()
        self._workspace.cleanup.enter_context(self._process)
        await self._process.wait_log(_LOADED)

    async def issue_certificate(self) -> None:
        """Write a new certificate, which the next reload applies."""
        replace_file(
            self._directory / "proxy.pem", "".join(await self._authority.issue(["127.0.0.1"]))
        )

    async def reload(self) -> None:
        """Apply the current addresses and certificates without dropping a request."""
        self._workspace.timeline.note("reload the proxy")
        self._configure()
        count = self._process.output().count(_LOADED)
        os.kill(self._process.pid, signal.SIGUSR2)
        await until(lambda: self._process.output().count(_LOADED) > count, "the proxy to reload")

    def _configure(self) -> None:
        text = (ROOT / "deploy/haproxy.cfg").read_text()
        text = f"global\n    nbthread 1\n{text}"  # Its threads spin if the machine preempts one.
        for service in self._services:
            # The shop reaches the cache directly, and health checks over TLS cost CPU time.
            nodes = [] if service.name == "cache" else service.nodes
            lines = [
                f"backend {_backend(service)}",
                f"default-server ssl verify required ca-file {service.trust_file}",
                "default-server verifyhost localhost",
                *(f"server {node.id} {node.address()}" for node in nodes),
            ]
            text, count = re.subn(rf"(?m)^{lines[0]}(\n +.*)+", "\n    ".join(lines), text)
            assert count == 1, f"deploy/haproxy.cfg has no {lines[0]}"
        text = text.replace("bind :443", "bind 127.0.0.1:443")
        replace_file(
            self._directory / "haproxy.cfg", text.replace("/etc/proxy", str(self._directory))
        )
