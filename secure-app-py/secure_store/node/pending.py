"""Futures for the requests that wait for the replication state machine."""

import asyncio
import itertools
import time
from collections import deque
from typing import NamedTuple

import msgspec

from secure_store.core.keyspace import plan
from secure_store.core.replication.effects import Effects, PromotionResult
from secure_store.vendor.nodekit.system.tasks import fail_pending, set_result_if_pending

BARRIER_TIMEOUT_S = 1.5


class _InFlightWrite(msgspec.Struct):
    """A write, its future and, once it is admitted, its plan."""

    write: plan.Write
    future: asyncio.Future[plan.WriteResult]
    write_plan: plan.WritePlan | None = None


class _Barrier(NamedTuple):
    """A response that depends on undecided writes, and is withheld until `seq` is decided."""

    seq: int
    request: int
    error: Exception | None
    since_s: float


class PendingRequests:
    """The pending requests, by request number. Use it only on the event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._request_numbers = itertools.count(1)
        self._writes: dict[int, _InFlightWrite] = {}
        self._promotions: dict[int, asyncio.Future[PromotionResult]] = {}
        self._shutdowns: dict[int, asyncio.Future[None]] = {}
        self._barriers: deque[_Barrier] = deque()

    def add_write(self, write: plan.Write) -> tuple[int, asyncio.Future[plan.WriteResult]]:
        """Register a write, and return its request number and future."""
        request = next(self._request_numbers)
        future: asyncio.Future[plan.WriteResult] = self._loop.create_future()
        self._writes[request] = _InFlightWrite(write, future)
        return request, future

    def add_promotion(self) -> tuple[int, asyncio.Future[PromotionResult]]:
        """Register a promotion, and return its request number and future."""
        request = next(self._request_numbers)
        future = self._promotions[request] = self._loop.create_future()
        return request, future

    def add_shutdown(self) -> tuple[int, asyncio.Future[None]]:
        """Register a shutdown, and return its request number and future."""
        request = next(self._request_numbers)
        future = self._shutdowns[request] = self._loop.create_future()
        return request, future

    # Planning

    def get_write(self, request: int) -> plan.Write:
        """Return the write with this request number."""
        return self._writes[request].write

    def set_plan(self, request: int, write_plan: plan.WritePlan) -> None:
        """Store the plan of an admitted write."""
        self._writes[request].write_plan = write_plan

    def respond_after(
        self, seq: int, visible_seq: int, request: int, error: Exception | None
    ) -> None:
        """Complete a write that changed nothing, once the records up to `seq` are decided.

        The write was planned against those records, so an earlier response could reveal a write
        that is never decided. If `error` is not None, the write fails with it.
        """
        barrier = _Barrier(seq, request, error, time.monotonic())
        if seq <= visible_seq:
            self._release(barrier)
        else:
            self._barriers.append(barrier)

    # Completion

    def on_visible(self, seq: int) -> None:
        """Release the responses that were waiting for records up to `seq`."""
        while self._barriers and self._barriers[0].seq <= seq:
            self._release(self._barriers.popleft())

    def _release(self, barrier: _Barrier) -> None:
        pending = self._writes.pop(barrier.request)
        if pending.future.done():
            return
        if barrier.error is not None:
            pending.future.set_exception(barrier.error)
        elif pending.write_plan is not None:
            pending.future.set_result(
                _build_result(pending.write_plan, degraded=False, audit_seq=0)
            )

    def resolve(self, effects: Effects, audit_seqs: dict[int, int]) -> None:
        """Complete the requests whose outcome `effects` reports.

        `audit_seqs` maps the sequence number of each record to that of its audit entry.
        """
        for decided in effects.done:
            pending = self._writes.pop(decided.request)
            if pending.write_plan is not None and not pending.future.done():
                audit_seq = audit_seqs.get(decided.seq, 0)
                result = _build_result(
                    pending.write_plan, degraded=decided.degraded, audit_seq=audit_seq
                )
                pending.future.set_result(result)
        for request, reason in effects.unknown:
            self._fail(request, plan.OutcomeUnknownError(reason))
        for rejected in effects.reject:
            self._fail(
                rejected.request,
                plan.WriteRejectedError(rejected.reason, not_primary=rejected.not_primary),
            )
        if effects.unknown:
            self._fail_barriers(time.monotonic())
        for promotion in effects.promotions:
            if (future := self._promotions.pop(promotion.request, None)) is not None:
                set_result_if_pending(future, promotion)
        for request in effects.shutdown_ready:
            if (shutdown := self._shutdowns.pop(request, None)) is not None:
                set_result_if_pending(shutdown, None)

    def _fail(self, request: int, error: Exception) -> None:
        pending = self._writes.pop(request, None)
        if pending is not None and not pending.future.done():
            pending.future.set_exception(error)

    def abandon_writes(self, reason: str) -> None:
        """Fail all pending writes with an unknown outcome. They may still be decided later."""
        futures = (pending.future for pending in self._writes.values())
        fail_pending(futures, plan.OutcomeUnknownError(reason))

    def tick(self) -> None:
        """Time out responses that have waited too long for other writes."""
        self._fail_barriers(time.monotonic() - BARRIER_TIMEOUT_S)

    def _fail_barriers(self, cutoff_s: float) -> None:
        """Reject withheld responses. These writes changed nothing, so a retry is safe."""
        while self._barriers and self._barriers[0].since_s <= cutoff_s:
            error = plan.WriteRejectedError("Replica did not confirm in time", not_primary=False)
            self._fail(self._barriers.popleft().request, error)


def _build_result(
    write_plan: plan.WritePlan, *, degraded: bool, audit_seq: int
) -> plan.WriteResult:
    return plan.WriteResult(
        write_plan.body, write_plan.version, degraded, write_plan.replayed, audit_seq
    )
