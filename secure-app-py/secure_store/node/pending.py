"""Futures for the requests that wait for the replication state machine."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from typing import NamedTuple

from secure_store.core import plan
from secure_store.core.effects import Effects, PromotionResult

BARRIER_S = 1.5


class _Begun:
    """A write, its future and, once it is admitted, its plan."""

    __slots__ = ("future", "planned", "write")

    def __init__(self, write: plan.Write, future: asyncio.Future[plan.WriteResult]) -> None:
        self.write = write
        self.future = future
        self.planned: plan.WritePlan | None = None


class _Barrier(NamedTuple):
    """A response that depends on undecided writes, and is withheld until `seq` is decided."""

    seq: int
    request: int
    error: Exception | None
    since_s: float


class Waiting:
    """The pending requests, by request number. Use it only on the event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._requests = 0
        self._writes: dict[int, _Begun] = {}
        self._promotions: dict[int, asyncio.Future[PromotionResult]] = {}
        self._leaving: dict[int, asyncio.Future[None]] = {}
        self._barriers: deque[_Barrier] = deque()

    def _next(self) -> int:
        self._requests += 1
        return self._requests

    def write(self, write: plan.Write) -> tuple[int, asyncio.Future[plan.WriteResult]]:
        """Register a write, and return its request number and future."""
        request = self._next()
        future: asyncio.Future[plan.WriteResult] = self._loop.create_future()
        self._writes[request] = _Begun(write, future)
        return request, future

    def promotion(self) -> tuple[int, asyncio.Future[PromotionResult]]:
        """Register a promotion, and return its request number and future."""
        request = self._next()
        future = self._promotions[request] = self._loop.create_future()
        return request, future

    def leave(self) -> tuple[int, asyncio.Future[None]]:
        """Register a shutdown, and return its request number and future."""
        request = self._next()
        future = self._leaving[request] = self._loop.create_future()
        return request, future

    # Planning

    def asked(self, request: int) -> plan.Write:
        """Return the write with this request number."""
        return self._writes[request].write

    def planned(self, request: int, planned: plan.WritePlan) -> None:
        """Store the plan of an admitted write."""
        self._writes[request].planned = planned

    def after(self, seq: int, shown_seq: int, request: int, error: Exception | None) -> None:
        """Complete a write that changed nothing, once the records that it saw are decided.

        Responding earlier could reveal a write that is never decided.
        """
        barrier = _Barrier(seq, request, error, time.monotonic())
        if seq <= shown_seq:
            self._pass(barrier)
        else:
            self._barriers.append(barrier)

    # Completion

    def shown(self, seq: int) -> None:
        """Release the responses that were waiting for records up to `seq`."""
        while self._barriers and self._barriers[0].seq <= seq:
            self._pass(self._barriers.popleft())

    def _pass(self, barrier: _Barrier) -> None:
        begun = self._writes.pop(barrier.request)
        if begun.future.done():
            return
        if barrier.error is not None:
            begun.future.set_exception(barrier.error)
        elif begun.planned is not None:
            begun.future.set_result(_written(begun.planned, degraded=False, line=0))

    def answer(self, fx: Effects, lines: dict[int, int]) -> None:
        """Complete the requests that `effects` settle. `audit_seqs` maps records to entries."""
        for done in fx.done:
            begun = self._writes.pop(done.request)
            if begun.planned is not None and not begun.future.done():
                line = lines.get(done.seq, 0)
                written = _written(begun.planned, degraded=done.degraded, line=line)
                begun.future.set_result(written)
        for request, reason in fx.unknown:
            self._fail(request, plan.OutcomeUnknownError(reason))
        for rejected in fx.reject:
            self._fail(
                rejected.request,
                plan.WriteRejectedError(rejected.reason, not_primary=rejected.not_primary),
            )
        if fx.unknown:
            self._fail_barriers(time.monotonic())
        for promotion in fx.promotions:
            waiting = self._promotions.pop(promotion.request, None)
            if waiting is not None and not waiting.done():
                waiting.set_result(promotion)
        for request in fx.shutdown_ready:
            leaving = self._leaving.pop(request, None)
            if leaving is not None and not leaving.done():
                leaving.set_result(None)

    def _fail(self, request: int, error: Exception) -> None:
        begun = self._writes.pop(request, None)
        if begun is not None and not begun.future.done():
            begun.future.set_exception(error)

    def give_up(self, reason: str) -> None:
        """Fail all pending writes with an unknown outcome. They may still be decided later."""
        for begun in self._writes.values():
            if not begun.future.done():
                begun.future.set_exception(plan.OutcomeUnknownError(reason))

    def tick(self) -> None:
        """Time out responses that have waited too long for other writes."""
        self._fail_barriers(time.monotonic() - BARRIER_S)

    def _fail_barriers(self, older_than_s: float) -> None:
        """Reject withheld responses. These writes changed nothing, so the rejection is definite."""
        while self._barriers and self._barriers[0].since_s <= older_than_s:
            late = plan.WriteRejectedError("Replica did not confirm in time", not_primary=False)
            self._fail(self._barriers.popleft().request, late)


def _written(planned: plan.WritePlan, *, degraded: bool, line: int) -> plan.WriteResult:
    return plan.WriteResult(planned.body, planned.version, degraded, planned.replayed, line)
