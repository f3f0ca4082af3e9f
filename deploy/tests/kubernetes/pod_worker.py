"""The life cycle of one pod in the kubelet stand-in: start, probes, restarts and termination."""

import asyncio
import json
import logging
import os
import shutil
import socket
import time
from asyncio.subprocess import PIPE, STDOUT
from datetime import UTC, datetime
from pathlib import Path

import aiohttp
from api_client import ApiError
from pod_spec import CannotStart, build_run_arguments, check_supported
from pod_volumes import PodVolumes

SANDBOX_IMAGE = "machine-root"  # with_docker.sh imports this image.
RETRY_DELAY_S = 1
MAX_BACKOFF_S = 5
MIN_SIGTERM_WAIT_S = 2  # The kubelet waits this long even if the hook has used up the grace period.


class CommandError(Exception):
    """A failed command. The argument is its error output."""


async def run_command(*command):
    process = await asyncio.create_subprocess_exec(*command, stdout=PIPE, stderr=PIPE)
    output, errors = await process.communicate()
    if process.returncode:
        raise CommandError(errors.decode().strip())
    return output.decode()


async def docker(*arguments):
    return await run_command("docker", *arguments)


def timestamp():
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


class PodWorker:
    """A pod with one container.

    A sandbox container holds the pod's network namespace. While the pod's own container is down,
    the address therefore stays reachable and refuses connections, as on a real node.
    """

    def __init__(self, api, pod, address, root):
        self.api, self.pod, self.address = api, pod, address
        self.spec, self.container = pod["spec"], pod["spec"]["containers"][0]
        self.uid, self.namespace, self.name = map(pod["metadata"].get, ("uid", "namespace", "name"))
        self.directory = root / self.uid
        self.volumes = PodVolumes(api, pod, self.directory)
        self.log = logging.getLogger(f"{self.namespace}/{self.name}")
        self.log_path = Path(
            os.environ["CLUSTER_LOGS"], "pods", f"{self.namespace}_{self.name}.log"
        )
        self.deleted = asyncio.Event()
        self.sources_changed = asyncio.Event()  # A Secret may have changed.
        self.report_lock = asyncio.Lock()
        self.sandbox = None  # The sandbox's ID, once it runs.
        self.starts = 0
        self.conditions = {}
        self.status = {"phase": "Pending", "hostIP": os.environ["NODE_ADDRESS"]}
        self.status["startTime"] = timestamp()
        self.container_status = {key: self.container[key] for key in ("name", "image")}
        self.container_status |= {"imageID": "", "restartCount": 0, "ready": False, "state": {}}

    async def report(self, **changes):
        """Change the container's status, and send the pod's status to the API server."""
        self.container_status |= changes
        ready = str(self.container_status["ready"])
        for kind, value in {
            "Initialized": "True",
            "ContainersReady": ready,
            "Ready": ready,
        }.items():
            if self.conditions.get(kind, {}).get("status") != value:
                condition = {"type": kind, "status": value, "lastTransitionTime": timestamp()}
                self.conditions[kind] = condition
                if kind == "Ready":
                    self.log.info("ready=%s", value)
        async with self.report_lock:
            status = self.status | {"conditions": list(self.conditions.values())}
            status["containerStatuses"] = [self.container_status]
            await self.modify("PATCH", "/status", {"metadata": {"uid": self.uid}, "status": status})

    async def modify(self, method, suffix, body):
        """Send a request for this pod, which a forced deletion may have removed already."""
        path = f"/api/v1/namespaces/{self.namespace}/pods/{self.name}{suffix}"
        try:
            await self.api.request(method, path, body)
        except ApiError:
            current = await self.api.get(self.namespace, "pods", self.name)
            if current and current["metadata"]["uid"] == self.uid:
                raise

    async def run(self):
        self.directory.mkdir(parents=True)
        await self.report(state={"waiting": {"reason": "ContainerCreating"}})
        last_exit = None
        while not self.deleted.is_set():
            try:
                await self.start_container()
            except CannotStart as error:
                state = {"waiting": {"reason": error.args[0], "message": error.args[1]}}
                if state != self.container_status["state"]:
                    self.log.error("cannot start: %s: %s", *error.args)
                    await self.report(state=state)
                await asyncio.sleep(RETRY_DELAY_S)
                continue
            last_exit = await self.supervise_container()
            if self.deleted.is_set():
                break
            state = {"waiting": {"reason": "CrashLoopBackOff"}}
            await self.report(state=state, lastState={"terminated": last_exit})
            await asyncio.sleep(min(self.starts, MAX_BACKOFF_S))
        if last_exit:
            self.status["phase"] = "Failed" if last_exit["exitCode"] else "Succeeded"
            await self.report(state={"terminated": last_exit})
        await self.deleted.wait()
        await self.remove_container()
        if self.sandbox:
            await docker("rm", "--force", self.sandbox)
        shutil.rmtree(self.directory)
        await self.modify(
            "DELETE", "", {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}}
        )
        self.log.info("removed")

    async def remove_container(self):
        if await docker("ps", "--all", "--quiet", f"--filter=name={self.uid}"):
            await docker("rm", "--force", "--volumes", self.uid)

    async def start_sandbox(self):
        hostname = names = self.spec.get("hostname", self.name)
        domain = f"{self.namespace}.svc.cluster.local"
        if "subdomain" in self.spec:
            names = f"{hostname}.{self.spec['subdomain']}.{domain} {hostname}"
        (self.directory / "hosts").write_text(f"127.0.0.1 localhost\n{self.address} {names}\n")
        (self.directory / "resolv.conf").write_text(
            f"search {domain} svc.cluster.local cluster.local\n"
            f"nameserver {os.environ['NODE_ADDRESS']}\noptions ndots:5\n"
        )
        options = ["--network=pods", f"--ip={self.address}", f"--hostname={hostname}"]
        self.sandbox = await self.run_detached(*options, SANDBOX_IMAGE, "sleep", "infinity")
        # Hairpin mode lets the pod reach itself through a ClusterIP.
        index = await docker("exec", self.sandbox, "cat", "/sys/class/net/eth0/iflink")
        interface = socket.if_indextoname(int(index))
        await run_command("bridge", "link", "set", "dev", interface, "hairpin", "on")
        self.status |= {"podIP": self.address, "podIPs": [{"ip": self.address}]}

    async def run_detached(self, *arguments):
        label = f"--label=pod={self.namespace}/{self.name}"
        return (await docker("run", "--detach", "--pull=never", label, *arguments)).strip()

    async def start_container(self):
        check_supported(self.spec)
        await self.volumes.update()
        if not self.sandbox:
            await self.start_sandbox()
        try:
            (image,) = json.loads(await docker("image", "inspect", self.container["image"]))
        except CommandError as error:
            raise CannotStart("ErrImageNeverPull", str(error)) from error
        pod = self.pod | {"status": self.status}
        arguments = await build_run_arguments(self.api, pod, image["Config"].get("User", ""))
        options = [f"--name={self.uid}", f"--network=container:{self.sandbox}"]
        options += [f"--volume={self.directory / n}:/etc/{n}" for n in ("hosts", "resolv.conf")]
        await self.remove_container()
        try:
            await self.run_detached(*options, *self.volumes.build_mount_options(), *arguments)
        except CommandError as error:
            raise CannotStart("RunContainerError", str(error)) from error
        self.log.info("started: address=%s restarts=%d", self.address, self.starts)
        self.container_status |= {"imageID": image["Id"], "restartCount": self.starts}
        self.status["phase"] = "Running"
        self.starts += 1

    async def run_logged(self, *arguments):
        """Start a Docker command that appends its output to the pod's log."""
        with self.log_path.open("ab") as log:
            return await asyncio.create_subprocess_exec(
                "docker", *arguments, stdout=log, stderr=STDOUT
            )

    async def supervise_container(self):
        """Probe the container until it exits or must stop. Return its `terminated` state."""
        started_at = timestamp()
        follower = await self.run_logged("logs", "--follow", self.uid)
        await self.report(state={"running": {"startedAt": started_at}}, started=False)
        async with asyncio.TaskGroup() as group:
            exited = group.create_task(docker("wait", self.uid))
            deleted = group.create_task(self.deleted.wait())
            helpers = [deleted, group.create_task(self.refresh_volumes())]
            unhealthy = group.create_task(self.probe_until_unhealthy(group, helpers))
            await asyncio.wait([exited, deleted, unhealthy], return_when=asyncio.FIRST_COMPLETED)
            unhealthy.cancel()  # As in the kubelet, only the readiness probe continues.
            if not exited.done():
                helpers.append(group.create_task(self.terminate()))
            await exited
            for task in helpers:
                task.cancel()
        state = json.loads(await docker("inspect", self.uid))[0]["State"]
        code = state["ExitCode"]
        reason = "OOMKilled" if state["OOMKilled"] else "Error" if code else "Completed"
        self.log.info("exited: code=%d reason=%s", code, reason)
        await follower.wait()
        self.container_status |= {"ready": False, "started": False}
        return {
            "exitCode": code,
            "reason": reason,
            "startedAt": started_at,
            "finishedAt": timestamp(),
        }

    async def refresh_volumes(self):
        while await self.sources_changed.wait():
            self.sources_changed.clear()
            try:
                await self.volumes.update()
            except CannotStart as error:
                self.log.warning("keeping the old files of a volume: %s", error.args[1])

    async def terminate(self):
        """Run the preStop hook, send SIGTERM, and send SIGKILL at the end of the grace period.

        A second deletion cannot shorten the grace period, because the kubelet's SyncTerminatingPod
        ignores the cancellation of its context (https://issues.k8s.io/113606).
        """
        key = "terminationGracePeriodSeconds"
        probe = "livenessProbe" if self.container_status["started"] else "startupProbe"
        default = self.container.get(probe, {}).get(key, self.spec[key])
        period = self.pod["metadata"].get("deletionGracePeriodSeconds", default)
        start = time.monotonic()
        self.log.info("stopping: grace=%ds", period)
        if (hook := self.container.get("lifecycle", {}).get("preStop")) and period > 0:
            process = await self.run_logged("exec", self.uid, *hook["exec"]["command"])
            try:
                await asyncio.wait([asyncio.create_task(process.wait())], timeout=period)
            finally:
                code = "unfinished" if process.returncode is None else process.returncode
                self.log.info("hook ended: code=%s duration=%.1fs", code, time.monotonic() - start)
        await self.send_signal("TERM")
        await asyncio.sleep(max(start + period - time.monotonic(), MIN_SIGTERM_WAIT_S))
        await self.send_signal("KILL")

    async def send_signal(self, name):
        self.log.info("sending SIG%s", name)
        try:
            await docker("kill", f"--signal={name}", self.uid)
        except CommandError as error:
            if "is not running" not in str(error):
                raise

    async def probe_until_unhealthy(self, group, helpers):
        """Return when the startup or the liveness probe fails.

        The readiness probe outlives this call, so its task is added to `group` and to `helpers`.
        """
        if "startupProbe" in self.container and not await anext(self.probe("startupProbe")):
            return
        await self.report(started=True, ready="readinessProbe" not in self.container)
        if "readinessProbe" in self.container:
            helpers.append(group.create_task(self.track_readiness()))
        if "livenessProbe" not in self.container:
            await asyncio.Future()
        async for healthy in self.probe("livenessProbe"):
            if not healthy:
                return

    async def track_readiness(self):
        async for ready in self.probe("readinessProbe"):
            if ready != self.container_status["ready"]:
                await self.report(ready=ready)

    async def probe(self, kind):
        """Probe periodically, and yield each result that has reached its threshold."""
        probe = self.container[kind]
        previous, streak = None, 0
        while True:
            next_time = time.monotonic() + probe["periodSeconds"]
            failure = await self.send_probe(probe["httpGet"], probe["timeoutSeconds"])
            success = failure is None
            previous, streak = success, streak + 1 if success == previous else 1
            if failure and streak in (1, probe["failureThreshold"]):
                self.log.info("%s failed (%d in a row): %s", kind, streak, failure)
            if streak >= probe["successThreshold" if success else "failureThreshold"]:
                yield success
            await asyncio.sleep(next_time - time.monotonic())

    async def send_probe(self, target, timeout):
        """Return the reason for a failure, or None."""
        ports = {
            port.get("name"): port["containerPort"] for port in self.container.get("ports", [])
        }
        port = ports.get(target["port"], target["port"])
        url = f"{target['scheme'].lower()}://{self.address}:{port}/{target['path'].lstrip('/')}"
        try:
            async with (
                asyncio.timeout(timeout),
                aiohttp.ClientSession() as session,
                session.get(url, ssl=False, allow_redirects=False) as response,
            ):
                body = await response.read()
                return None if response.ok else f"HTTP {response.status} {body[:200]}"
        except (aiohttp.ClientError, TimeoutError) as error:
            return f"{type(error).__name__}: {error}"
