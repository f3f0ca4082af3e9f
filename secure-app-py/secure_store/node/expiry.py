"""Background removal of expired values, expired tokens and unused chunks on the primary.

Removal uses ordinary replicated writes. Reads do not depend on it, because they already ignore
expired values. Its purpose is to remove the data from disk.

The expiry index returns the oldest values first, so the cost of a pass is proportional to the work
it does. Passes and their records are limited in size, so client writes are not delayed when many
values expire at once.

While the replica is unreachable, expiry runs only if the primary is already continuing alone. The
keys themselves remain, so that version numbers are never reused.

Expiry times are stored in cluster time, and responses convert them to Unix time. Each node keeps a
recent reading of that clock in `clock.json`. Merely keeping the highest wall-clock reading would
let one forward step expire every credential permanently.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from itertools import batched

from secure_store.clock import monotonic_ms, wall_ms
from secure_store.core.keyspace.changes import AuditInfo
from secure_store.core.keyspace.kv import CorruptDataError
from secure_store.core.keyspace.plan import (
    ExpireOp,
    OperationFailedError,
    OutcomeUnknownError,
    RevokeOp,
    Write,
    WriteRejectedError,
)
from secure_store.core.replication.admission import can_admit
from secure_store.metrics import Metrics
from secure_store.node.engine import Engine
from secure_store.storage import unused_chunks
from secure_store.storage.view import StoreView
from secure_store.vendor.nodekit.system.tasks import ReportError, start_restarting

log = logging.getLogger(__name__)

SWEEP_INTERVAL_S = 2.0
BUSY_SWEEP_INTERVAL_S = 1.0  # Used when the last pass reached its limit.
MAX_KEYS_PER_PASS = 512
MAX_VALUES_PER_RECORD = 64
TOKEN_SWEEP_INTERVAL_S = 30.0
MAX_TOKENS_PER_PASS = 100
CHUNK_SWEEP_INTERVAL_S = 10.0
CHUNK_PAUSE_S = 0.02  # Keeps the batches small in which removals are applied to the tables.


class ExpirySweeper:
    """The background tasks that remove expired and unused data. They start on construction.

    `now_ms` returns the time that decides what has expired.
    """

    def __init__(
        self,
        node_id: str,
        view: StoreView,
        engine: Engine,
        metrics: Metrics,
        *,
        report_event: Callable[[str, str], None],
        report_error: ReportError,
        audit_key: Callable[[str], str],
        now_ms: Callable[[], int] = wall_ms,
    ) -> None:
        self._node_id = node_id
        self._view = view
        self._engine = engine
        self._metrics = metrics
        self._report_event = report_event
        self._audit_key = audit_key
        self._now_ms = now_ms
        self._tasks = [
            start_restarting("value expiry", self._sweep_values, report_error),
            start_restarting("token expiry", self._sweep_tokens, report_error),
            start_restarting("chunk removal", self._sweep_chunks, report_error),
        ]

    async def stop(self) -> None:
        """Cancel the tasks."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _sweep_values(self) -> None:
        while True:
            now_ms = self._now_ms()
            expired = self._view.due(now_ms, MAX_KEYS_PER_PASS) if self._may_write() else []
            for batch in batched(expired, MAX_VALUES_PER_RECORD, strict=False):
                if not await self._expire(batch):
                    break
            await asyncio.sleep(
                BUSY_SWEEP_INTERVAL_S if len(expired) >= MAX_KEYS_PER_PASS else SWEEP_INTERVAL_S
            )

    def _may_write(self) -> bool:
        """Return whether a write would start immediately.

        Cleanup must neither wait for an unreachable replica nor make the primary continue alone.
        """
        return can_admit(self._engine.state, monotonic_ms())

    async def _expire(self, values: Sequence[tuple[str, int]]) -> bool:
        """Destroy the (key, version) pairs in one audited write. Return whether that succeeded."""
        keys = " ".join(self._audit_key(key) for key in dict.fromkeys(key for key, _ in values))
        info = AuditInfo.for_node(self._node_id, "expire", wall_ms(), keys)
        ops = tuple(ExpireOp(key, version) for key, version in values)
        succeeded = await self._write(Write(ops, audit_info=info))
        if succeeded:
            self._metrics.values_expired += len(values)
        return succeeded

    async def _sweep_tokens(self) -> None:
        """Periodically revoke the expired tokens that are due for removal."""
        while True:
            expired = self._view.head_tokens.removable(self._now_ms(), MAX_TOKENS_PER_PASS)
            if expired and self._may_write():
                ops = tuple(RevokeOp(accessor) for accessor in expired)
                if await self._write(Write(ops)):
                    self._report_event("tokens_swept", f"{len(expired)} expired tokens")
            is_busy = len(expired) >= MAX_TOKENS_PER_PASS
            await asyncio.sleep(BUSY_SWEEP_INTERVAL_S if is_busy else TOKEN_SWEEP_INTERVAL_S)

    async def _sweep_chunks(self) -> None:
        """Periodically remove the chunks of large values that no version refers to."""
        while True:
            await asyncio.sleep(CHUNK_SWEEP_INTERVAL_S)
            try:
                for upload_id in unused_chunks.upload_ids(self._view) if self._may_write() else ():
                    await self._remove_if_unused(upload_id)
            except CorruptDataError as e:
                log.warning("cannot determine which chunks of large values are unused: %s", e)

    async def _remove_if_unused(self, upload_id: str) -> None:
        for op in unused_chunks.plan_removal(self._view, upload_id, self._now_ms()):
            if not (self._may_write() and await self._write(Write((op,)))):
                break
            await asyncio.sleep(CHUNK_PAUSE_S)
        await asyncio.sleep(0)

    async def _write(self, write: Write) -> bool:
        """Try a write and return whether it succeeded. The next pass retries what remains."""
        try:
            await self._engine.write(write)
        except (WriteRejectedError, OutcomeUnknownError, OperationFailedError) as e:
            log.debug("postponing the removal of expired data: %r", e)
            return False
        return True
