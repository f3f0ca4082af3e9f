"""The measurement of a service's rows along each axis."""

import asyncio
import itertools
import logging
import statistics
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from logging.handlers import BufferingHandler
from typing import Final

from testkit.bench.servers import Testbed, read_memory_mib
from testkit.bench.wide import usage
from testkit.bench.wide.case import Case
from testkit.bench.wide.growth import MAX_EXCESS, Growth
from testkit.bench.wide.session import CallFailed, Session
from testkit.bench.wide.table import FACTOR, SMALL_BYTES, Axis, Row, Service
from testkit.bench.wide.usage import Usage
from testkit.cluster.client_calls import resolve

MIN_ROUNDS: Final = 3  # The median then ignores the first call, which connects and fills caches.
# A line with a high excess gets further rounds, until it has taken this multiple of `seconds`.
CONFIRMATION_FACTOR: Final = 20
MAX_CONFIRMATIONS: Final = 3
MAX_COUNT_BESIDE_UNRELATED: Final = 30
ROW_TIMEOUT_S: Final = 300


@dataclass(slots=True)
class Runner:
    """A run of the benchmark, with its results so far.

    Attributes:
        interfaces: The interfaces to measure.
        scale: The factor for all usual sizes and counts.
        seconds: How long the calls for one line of the table are repeated, in at least `MIN_ROUNDS`
            rounds. With 0, there is a single round, whose figures mean nothing.
        growths: The lines of the table.
        idle_nodes: For each node with unrelated data, its service, axis, quantity, share of a core
            and resident memory in MiB.
        failures: A description of each failed row.
    """

    interfaces: set[str]
    scale: float
    seconds: float
    growths: list[Growth] = field(default_factory=list)
    idle_nodes: list[tuple[str, Axis, int, float, float]] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)
    _idle_share: float = 0  # The lowest among the current nodes, so that it hides no growth.

    def _scale(self, usual: int) -> int:
        return max(round(usual * self.scale), 2)

    def _list_quantities(self, usual: int) -> tuple[int, int, int]:
        """Return the smallest, the usual and the large quantity."""
        return 1, self._scale(usual), self._scale(usual) * FACTOR

    async def measure_axis(self, service: Service, rows: Sequence[Row], axis: Axis) -> None:
        """Measure some rows of a service on new nodes.

        Each quantity has its own session, because a large call can change the state of its
        connection. With unrelated data, each also has its own node, so that they can take turns.
        """
        usual = service.entries if axis is Axis.ENTRIES else service.bulk_bytes
        async with AsyncExitStack() as stack:
            run_node = partial(Testbed(settle_s=0).run_service, size=1, prelude=usage.TRACER)
            sessions: dict[int, Session] = {}
            for quantity in self._list_quantities(usual):
                if axis.is_unrelated or not sessions:
                    cluster = await stack.enter_async_context(run_node(service.layout))
                sessions[quantity] = await stack.enter_async_context(
                    Session(service.layout, cluster)
                )
                if axis.is_unrelated:
                    await self._add_unrelated(service, axis, quantity, sessions[quantity])
            if self.seconds:
                await self._measure_idle_nodes(service, axis, sessions)
            for row in rows:
                await self._measure_row(service, row, axis, sessions)

    async def _add_unrelated(
        self, service: Service, axis: Axis, quantity: int, session: Session
    ) -> None:
        if axis is Axis.ENTRIES:
            add, case = service.add_entries, Case(session, "entries", SMALL_BYTES, quantity)
        else:
            count = self._scale(service.bulk_values)
            add, case = service.add_bulk, Case(session, "bulk", quantity, count)
        await session.enter_async_context(case.cleanups)
        await add(case)

    async def _measure_idle_nodes(
        self, service: Service, axis: Axis, sessions: Mapping[int, Session]
    ) -> None:
        shares = await asyncio.gather(*map(usage.measure_idle_share, sessions.values()))
        self._idle_share = min(shares)
        for (quantity, session), share in zip(sessions.items(), shares, strict=True):
            if axis.is_unrelated and quantity > 1:
                memory_mib = read_memory_mib(session.cluster.nodes[0].pid)
                self.idle_nodes.append((service.name, axis, quantity, share, memory_mib))

    def _create_case(self, row: Row, axis: Axis, quantity: int, session: Session) -> Case:
        size, count = SMALL_BYTES, 1
        if axis is Axis.SIZE:
            size = quantity
        elif axis is Axis.COUNT:
            count = quantity
        elif need := row.needs.get(Axis.COUNT):
            count = self._scale(min(need.usual, MAX_COUNT_BESIDE_UNRELATED))
        return Case(session, row.name, size, count)

    async def _measure_row(
        self, service: Service, row: Row, axis: Axis, sessions: Mapping[int, Session]
    ) -> None:
        """Add a line for each interface of a row, or a failure."""
        need = row.needs[axis]
        quantities = tuple(sessions) if axis.is_unrelated else self._list_quantities(need.usual)
        cases = [
            self._create_case(row, axis, quantity, session)
            for quantity, session in zip(quantities, sessions.values(), strict=True)
        ]
        cases = cases if need.is_linear else cases[1:]
        name, step = f"{service.name}.{row.name}", "setup"
        try:
            async with asyncio.timeout(ROW_TIMEOUT_S), AsyncExitStack() as stack:
                for case in cases:
                    stack.push_async_callback(lambda case: resolve(service.clean(case)), case)
                    await stack.enter_async_context(case.cleanups)
                    case.shared = await resolve(row.setup(case))
                for step in filter(self.interfaces.__contains__, row.list_interfaces(axis)):
                    line = partial(Growth, name, step, axis, quantities[1])
                    self.growths.append(await self._measure_line(row, step, cases, line))
                step = "cleanup"
        except Exception as error:  # noqa: BLE001 - the command reports it, and exits with 1
            self.failures.append(f"{name}, {step}, {axis.value}: {error!r}")

    async def _measure_line(
        self, row: Row, interface: str, cases: Sequence[Case], line: partial[Growth]
    ) -> Growth:
        """Let the cases take turns, so that a change of the machine's speed affects all alike."""

        async def prepare(case: Case) -> usage.Call:
            case.interface, case.client = interface, await case.session.get_client(interface)
            case.new_name = case.create_name()
            case.prepared = await resolve(row.prepare(case))

            async def call() -> None:
                with _fail_on_warning():
                    result = await resolve(row.calls[interface](case))
                if row.finds and not result:
                    raise CallFailed(f"the call has found nothing, and returned {result!r}")

            return call

        start_s = time.monotonic()
        cpu_s: list[list[Usage]] = [[] for _ in cases]
        memory_bytes: list[list[Usage]] = [[], []]  # Only for the last two cases.
        for _ in range(1 + MAX_CONFIRMATIONS):
            deadline_s = time.monotonic() + self.seconds
            for rounds in itertools.count(1):
                for case, samples in zip(cases, cpu_s, strict=True):
                    call = await prepare(case)
                    samples.append(await usage.measure_cpu(case.session, call, self._idle_share))
                if not self.seconds or (rounds >= MIN_ROUNDS and time.monotonic() > deadline_s):
                    break
            for case, samples in zip(cases[-2:], memory_bytes, strict=True):
                samples.append(await usage.measure_memory(case.session, await prepare(case)))
            growth = line(list(map(_find_median, cpu_s)), list(map(_find_median, memory_bytes)))
            has_time = time.monotonic() - start_s < CONFIRMATION_FACTOR * self.seconds
            if growth.excess <= MAX_EXCESS or not has_time:
                break
        return growth


@contextmanager
def _fail_on_warning() -> Iterator[None]:
    """Raise `CallFailed` if a client logs a warning, which is all that `memoize` does on errors."""
    handler = BufferingHandler(capacity=sys.maxsize)
    handler.setLevel(logging.WARNING)
    logging.root.addHandler(handler)
    try:
        yield
    finally:
        logging.root.removeHandler(handler)
    if handler.buffer:
        raise CallFailed(handler.buffer[0].getMessage())


def _find_median(samples: Sequence[Usage]) -> Usage:
    return Usage(*map(statistics.median_low, zip(*samples, strict=True)))
