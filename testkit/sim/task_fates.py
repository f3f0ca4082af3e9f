"""The check that no long-lived task of a node or a client stops silently.

It lists the tasks of a running simulation, raises an exception in each, and observes what follows.
A new task is found without being registered anywhere. nodekit's `system/tasks.py` has the rule.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Generator, Iterator, Mapping
from contextlib import contextmanager
from enum import Enum
from types import CoroutineType
from typing import Any

from testkit.sim.liveness import POLL_INTERVAL_S, LivenessCheck
from testkit.sim.machines import Machine, current_machine
from testkit.sim.virtual_loop import current_process

PLANTED = "planted in a task"
MIN_AGE_S = 2.0  # A task that is older than this is long-lived.
RESTART_S = 1.5  # Longer than the first delay of `start_restarting`.
REACTION_S = 6.0  # Long enough for a halt.
# These only pass control to the function that identifies a task.
_WRAPPER_MODULES = ("nodekit.system.tasks", "nodekit.http.server", "nodekit.http.application")


class Fate(Enum):
    """The consequence of an exception in a task. In all three cases, the exception is logged."""

    HALTS = "the node exits with an error"
    RESTARTS = "the same task does its work again"
    ENDS = "only the task's request or connection ends, and the other side retries"


class PlantedError(Exception):
    """An exception that no code expects."""


class _Probe:
    """A wrapper around a task's coroutine, which can raise an exception at its current `await`."""

    def __init__(self, coroutine: Coroutine[Any, Any, Any], started_s: float) -> None:
        self.coroutine = coroutine
        self.started_s = started_s
        self.machine: Machine | None = None  # None in a client.
        self.is_alive: Callable[[], bool] = lambda: True  # Whether its process still runs.
        self._planted_task: asyncio.Task[Any] | None = None

    def plant(self, task: asyncio.Task[Any]) -> None:
        """Wake the task with a cancellation, which `__await__` replaces by the exception."""
        self._planted_task = task
        task.cancel()

    async def run(self) -> Any:
        self.machine = current_machine()
        if (process := current_process()) is not None:
            self.is_alive = lambda: process.alive
        return await self

    def __await__(self) -> Generator[Any, None, Any]:
        error: BaseException | None = None
        while True:
            try:
                future = self.coroutine.throw(error) if error else self.coroutine.send(None)
            except StopIteration as stop:
                return stop.value
            try:
                error = yield future
            except GeneratorExit:
                self.coroutine.close()
                raise
            except BaseException as thrown:  # noqa: BLE001 - passed on to the coroutine
                error = thrown
            if self._planted_task is not None:
                self._planted_task.uncancel()
                self._planted_task, error = None, PlantedError(PLANTED)

    def find_name(self, package: str) -> str | None:
        """Return the package's outermost running function, unless an application has called it."""
        coroutine: object = self.coroutine
        while isinstance(coroutine, CoroutineType) and coroutine.cr_frame is not None:
            module = coroutine.cr_frame.f_globals["__name__"]
            if module.startswith(f"{package}.") and not module.endswith(_WRAPPER_MODULES):
                return str(coroutine.__qualname__)
            if not module.startswith((f"{package}.", "aiohttp.", "asyncio.")):
                return None
            coroutine = coroutine.cr_await
        return None


class TaskFates(logging.Handler):
    """The tasks that are created in a simulation while `recording` is active.

    Args:
        check: Starts the cluster, and shows that it still works after each exception.
        package: The service's package.
    """

    def __init__(self, check: LivenessCheck, package: str) -> None:
        super().__init__(logging.ERROR)
        self._check = check
        self._package = package
        self._probes: dict[asyncio.Task[Any], _Probe] = {}
        self._is_logged = False

    def emit(self, record: logging.LogRecord) -> None:
        """Note whether the planted exception has been logged."""
        self._is_logged |= PLANTED in self.format(record)

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Wrap all new tasks. Start the nodes and the clients inside this block."""
        loop = self._check.loop
        create_task: Any = loop.get_task_factory()

        def create_probed_task(_: object, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
            probe = _Probe(coroutine, loop.time())
            task: asyncio.Task[Any] = create_task(loop, probe.run(), **options)
            self._probes[task] = probe
            task.add_done_callback(lambda _: self._probes.pop(task).coroutine.close())
            return task

        loop.set_task_factory(create_probed_task)
        logging.getLogger().addHandler(self)
        try:
            yield
        finally:
            logging.getLogger().removeHandler(self)
            loop.set_task_factory(create_task)

    async def recover(self) -> None:
        """Start the machines that are not running, and wait until the cluster works."""
        async with asyncio.timeout(self._check.limit_s):
            for machine in self._check.machines:
                machine.start()
            while not await self._check.is_ready():  # noqa: ASYNC110 - virtual time
                await asyncio.sleep(POLL_INTERVAL_S)
            await self._check.use()

    async def check(self, exceptions: Mapping[str, Fate], *, in_clients: bool = False) -> set[str]:
        """Assert that each task restarts, unless it is in `exceptions`. Return those that did."""
        fates = await self._observe(in_clients=in_clients)
        restarted = {name for name, fate in fates.items() if fate is Fate.RESTARTS}
        others = {name: fates[name] for name in fates.keys() - restarted}
        assert others == exceptions, f"unexpected fates: {others.items() ^ exceptions.items()}"
        return restarted

    async def _observe(self, *, in_clients: bool) -> dict[str, Fate]:
        """Plant an exception in each kind of long-lived task, and return the fates by name."""
        fates: dict[str, Fate] = {}
        while True:
            await asyncio.sleep(MIN_AGE_S)
            for task, probe in self._probes.items():
                name = probe.find_name(self._package)
                is_old = self._check.loop.time() - probe.started_s >= MIN_AGE_S
                is_candidate = is_old and probe.is_alive() and (probe.machine is None) == in_clients
                if is_candidate and name is not None and name not in fates:
                    fates[name] = await self._plant(name, task, probe)
                    await self.recover()
                    break
            else:
                return fates

    async def _plant(self, name: str, task: asyncio.Task[Any], probe: _Probe) -> Fate:
        self._is_logged = False
        probe.plant(task)
        for _ in range(round(REACTION_S / RESTART_S)):
            await asyncio.sleep(RESTART_S)
            if not probe.is_alive() or probe.find_name(self._package) == name:
                break
        assert self._is_logged, f"the exception in {name} was not logged"
        if probe.machine is not None and not probe.is_alive():
            assert probe.machine.exit_codes[-1] != 0, f"the node hides the failure of {name}"
            return Fate.HALTS
        if task.done():
            return Fate.ENDS
        assert probe.find_name(self._package) == name, f"{name} was not restarted"
        return Fate.RESTARTS
