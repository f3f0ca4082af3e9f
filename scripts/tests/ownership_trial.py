"""The cluster and the two workers with which test_ownership.py tries one case."""

import asyncio
import fcntl
import hashlib
import json
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path

import psutil

from scripts.tests.releases import (
    client_environment,
    main_file_of,
    run_python,
    send,
    service_cluster,
)
from testkit.cluster import NodeProcess, until

WORKER = Path(__file__).with_name("ownership_worker.py")
AS_PID_1 = ("unshare", "--map-root-user", "--pid", "--fork", "--kill-child")
FIRST_TOKEN, ADMIN_TOKEN = "token-of-the-first-worker", "token-of-the-operator"


@cache
def can_run_as_pid_1():
    return sys.platform == "linux" and not subprocess.call([*AS_PID_1, "true"])


class Site:
    """A cluster of three nodes of `version`, or of the working tree if that is None."""

    def __init__(self, service, root, version, *, namespaces, tokens):
        self.service, self.root, self.version = service, root, version
        self.main_file = main_file_of(service, version)
        self.has_tokens = tokens
        self.trials = []
        self.processes = ExitStack()
        flags = ["--tokens_file=tokens.json"] if tokens else []
        self.write_tokens(FIRST_TOKEN, ADMIN_TOKEN)
        self.cluster = service_cluster(service, self.main_file, root, flags=lambda _: flags)
        self.cluster.namespaces = namespaces

    def write_tokens(self, *tokens):
        entries = [
            {"name": token, "right": "admin", "sha256": hashlib.sha256(token.encode()).hexdigest()}
            for token in tokens
        ]
        (self.root / "tokens.new").write_text(json.dumps(entries))
        (self.root / "tokens.new").replace(self.root / "tokens.json")

    def environment(self, token=ADMIN_TOKEN):
        variables = client_environment(self.service, self.cluster, self.version)
        if self.has_tokens:
            variables |= {"LOCK_MANAGER_TOKEN": token, "MESSAGE_QUEUE_TOKEN": token}
        return variables

    async def send(self, path, body=None, **options):
        headers = {"Authorization": f"Bearer {ADMIN_TOKEN}"} if self.has_tokens else None
        index = next(n for n, node in enumerate(self.cluster.nodes) if node.running)
        return await send(self.cluster, index, path, body, headers=headers, **options)

    async def run_command(self, *arguments):
        await run_python(self.main_file, *arguments, cwd=self.root, env=self.environment())

    def start(self, name, argv, directory, *, token=ADMIN_TOKEN, namespace=None):
        process = NodeProcess(
            name,
            [str(argument) for argument in argv],
            log=directory / f"{name}.log",
            cwd=directory,
            env=self.environment(token),
            namespace=namespace,
        )
        self.processes.callback(process.kill)
        process.start()
        return process


class Trial:
    """A worker that owns a lock or a message, and its successor, which waits for the same one.

    Attributes:
        lease: The first worker's lease in seconds, or "none".
        name: The name of the lock or the queue.
    """

    def __init__(self, site, lease):
        self.site, self.lease = site, lease
        self.name = f"job-{lease}"
        self.directory = site.root / self.name
        self.directory.mkdir()
        self.journal = self.directory / "journal"
        self.journal.touch()
        self.first = None
        self._is_pid_1 = False
        site.trials.append(self)
        site.processes.callback(self.touch, "finish")  # This also ends the workers' children.

    def touch(self, name):
        (self.directory / name).touch()

    def worker_command(self, program):
        return [sys.executable, WORKER, program, self.name, self.lease]

    async def prepare(self):
        """Make the first worker wait for its turn, because a waiter is served differently."""
        if self.site.service == "lock":
            await self.site.send("/acquire", {"lock_name": self.name, "client_id": "predecessor"})
        else:
            settings = {} if self.lease == "none" else {"visibility_ms": int(self.lease) * 1000}
            await self.site.send(f"/queues/{self.name}", settings, method="PUT")

    async def start_first(self, program, *, is_pid_1, message):
        """Start the first worker, and wait until it works.

        Args:
            program: A program of the workers' file, or a subcommand with its options as a tuple.
            is_pid_1: Whether to run the worker as the only process of a container.
            message: Further fields of the message.
        """
        site, self._is_pid_1 = self.site, is_pid_1
        if isinstance(program, tuple):
            lease = [f"--ttl={self.lease}"] if site.service == "lock" else []
            job = self.worker_command("command")
            argv = [sys.executable, site.main_file, *program, *lease, self.name, "--", *job]
        else:
            argv = self.worker_command(f"{site.service}_{program}")
        prefix = AS_PID_1 if is_pid_1 else ()
        self.first = site.start("first", [*prefix, *argv], self.directory, token=FIRST_TOKEN)
        if site.service == "lock":
            await until(self.has_waiter, "the first worker waits")
            await site.send("/release", {"lock_name": self.name, "client_id": "predecessor"})
        else:
            if not isinstance(program, tuple):  # A message's TTL must not pass during the start.
                await until((self.directory / "subscribing").exists, "the first worker subscribes")
            await self.produce(**message)
            await self.produce()
        await until(self.steps, "the first worker works")

    async def start_successor(self):
        """Start the second worker on a node's machine, which no outage of the first one affects."""
        argv = self.worker_command(f"{self.site.service}_successor")
        namespace = self.site.cluster.nodes[0].namespace
        self.site.start("successor", argv, self.directory, namespace=namespace)

        async def is_ready():
            if self.site.service == "lock":
                return self.has_successor() or await self.has_waiter()
            return (self.directory / "successor-subscribing").exists()

        await until(is_ready, "the second worker waits")

    async def has_waiter(self):
        return (await self.site.send(f"/locks/{self.name}"))["waiters"]

    async def produce(self, **fields):
        message = {"queue": self.name, "body": "job", "group_id": "order", **fields}
        await self.site.send("/produce", message)

    def send_signal(self, number):
        with suppress(psutil.NoSuchProcess):
            process = psutil.Process(self.first.pid)
            for target in process.children() if self._is_pid_1 else [process]:
                target.send_signal(number)

    def has_successor(self):
        return (self.directory / "successor").exists()

    def steps(self):
        return self.journal.read_text().splitlines()

    def is_working(self):
        with self.journal.open() as journal:
            try:
                fcntl.flock(journal, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False

    async def observe(self, duration_s):
        """Wait for the successor to start, but no longer than `duration_s`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(duration_s):
                await until(self.has_successor, timeout_s=2 * duration_s)

    async def record_next_step(self):
        """Wait until the first worker has taken a whole further step, unless its job has ended."""
        if self.first.running:
            self.send_signal(signal.SIGCONT)
        count = len(self.steps())
        await until(lambda: len(self.steps()) > count + 1 or not self.is_working(), "another step")
