"""The processes of the example application."""

import asyncio
import os
import shutil
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import certifi

from testkit.cluster import NodeProcess, until
from testkit.cluster.process import DEFAULT_TIMEOUT_S
from testkit.fault_table.workloads import ROOT
from testkit.rehearsal.deployment.proxy import Proxy, proxy_url
from testkit.rehearsal.deployment.service import POLL_S, Service
from testkit.rehearsal.deployment.workspace import OWN_SESSION, Workspace, import_path
from testkit.rehearsal.shop import database

SHOP: Final = "testkit.rehearsal.shop"
WORKERS: Final = ("worker-1", "worker-2")
START_TIMEOUT_S: Final = 90.0
# If a task ends during the shutdown, Celery 5.7's pool process waits this long for its own parent.
CELERY_POOL_WAIT_S: Final = 30.0


@dataclass(eq=False)
class Site:
    """One instance of the Django site, as a load balancer would track it.

    Attributes:
        route: "direct" if it connects to the nodes, or "proxied" if it uses the proxy.
        port: The port on which it listens.
        is_serving: Whether visitors may send requests to it.
        in_flight: The number of unfinished requests.
    """

    route: str
    port: int
    is_serving: bool = False
    in_flight: int = 0


class Application:
    """Two sites, two Celery workers, two schedulers and a mailer.

    Attributes:
        processes: All processes, by name.
        database: The SQLite file with the results of the background work.
        worker_exits: How often the supervisor has found that a Celery worker had exited.
    """

    def __init__(self, workspace: Workspace, services: Sequence[Service], proxy: Proxy) -> None:
        self._workspace = workspace
        self._services = services
        self._proxy = proxy
        self._supervisor_lock = asyncio.Lock()  # Held while a process is stopped on purpose.
        self.sites = (Site("direct", 8001), Site("proxied", 8002))
        self.processes: dict[str, NodeProcess] = {}
        self.database = workspace.shop / database.FILE
        self.worker_exits = 0

    async def start(self) -> None:
        """Start all processes, and wait until the sites and the workers are ready."""
        database.create(self.database)
        # A Celery worker's polls trust only certifi's bundle, so the shop gets its own copy.
        bundle = Path(certifi.where())
        copy = shutil.copytree(bundle.parent, self._workspace.shop / "certifi")
        shutil.copy(self._proxy.trust_file, copy / bundle.name)
        for route in ("direct", "proxied"):
            await self.deploy_scheduler(route)
        await asyncio.gather(self.deploy_sites(), self.deploy_workers(), self.deploy_mailer())

    async def deploy_sites(self) -> None:
        """Start or restart the sites one at a time, without dropping a request."""
        for site in self.sites:
            await self.deploy_site(site)

    async def deploy_site(self, site: Site) -> None:
        """Start or restart one site, once its requests have ended."""
        site.is_serving = False
        await until(lambda: not site.in_flight, "the site's requests to end", timeout_s=60)
        address = f"127.0.0.1:{site.port}"
        command = f"gunicorn --bind {address} --threads 5 django.core.wsgi:get_wsgi_application()"
        process = await self._replace(f"site-{site.route}", command, site.route)
        await process.wait_url(f"http://{address}/health", timeout_s=START_TIMEOUT_S)
        site.is_serving = True

    async def deploy_workers(self) -> None:
        """Start or restart the Celery workers one at a time."""
        command = f"celery --app {SHOP}.tasks worker --concurrency 1 --loglevel INFO"
        for name in WORKERS:
            await self._replace(name, command, "proxied")
            await self.wait_for_workers()

    async def wait_for_workers(self) -> None:
        """Wait until the Celery workers that have been started are ready."""
        workers = [self.processes[name] for name in WORKERS if name in self.processes]
        await until(
            lambda: all(worker.running and " ready." in worker.output() for worker in workers),
            "the Celery workers to be ready",
            timeout_s=START_TIMEOUT_S,
            poll_s=POLL_S,
        )

    async def deploy_scheduler(self, route: str) -> None:
        """Start or restart the "direct" or the "proxied" scheduler."""
        await self._replace(f"scheduler-{route}", f"{SHOP}.scheduler", route)

    async def deploy_mailer(self) -> None:
        """Start or restart the mailer."""
        await self._replace("mailer", f"{SHOP}.mailer", "direct")

    async def supervise(self) -> None:
        """Restart Celery workers, as the queue's manual requires. Fail if another process exits."""
        while True:
            async with self._supervisor_lock:
                for name, process in self.processes.items():
                    if process.running:
                        continue
                    assert name in WORKERS, f"{name} exited:\n{process.output()[-3000:]}"
                    self._workspace.timeline.note(f"{name} exited, and its supervisor restarts it")
                    self.worker_exits += 1
                    process.start()
            await asyncio.sleep(1)

    async def _replace(self, name: str, command: str, route: str) -> NodeProcess:
        async with self._supervisor_lock:
            if name in self.processes:
                timeout_s = DEFAULT_TIMEOUT_S + (CELERY_POOL_WAIT_S if name in WORKERS else 0)
                await self.processes[name].terminate(timeout_s=timeout_s)
            return self._start(name, command, route)

    def _start(self, name: str, command: str, route: str) -> NodeProcess:
        self._workspace.timeline.note(f"start {name}")
        self.processes[name] = NodeProcess(
            name,
            [OWN_SESSION, sys.executable, "-m", *command.split()],
            log=self._workspace.root / f"{name}.log",
            cwd=self._workspace.shop,
            env=self._environment(name, route),
        )
        return self._workspace.cleanup.enter_context(self.processes[name])

    def _environment(self, name: str, route: str) -> dict[str, str]:
        home = self._workspace.shop / name  # gunicorn creates its control socket there.
        home.mkdir(exist_ok=True)
        (queue,) = (service for service in self._services if service.name == "queue")
        env = {
            "HOME": str(home),
            "PYTHONPATH": os.pathsep.join([str(ROOT), import_path(ROOT)]),
            "AWS_ENDPOINT_URL_SQS": proxy_url(queue),
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        if name.startswith("site"):
            env["DJANGO_SETTINGS_MODULE"] = f"{SHOP}.settings"
        for service in self._services:
            # deploy/proxies.md recommends the nodes' own addresses for the cache's clients.
            if route == "direct" or service.name == "cache":
                env |= service.client_environment()
            else:
                env[service.variable("URL")] = proxy_url(service)
                env[service.variable("CA")] = str(self._proxy.trust_file)
        return env
