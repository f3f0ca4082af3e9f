"""The node's checks before and after a client's write: disk space and the audit entry."""

from __future__ import annotations

import time
from pathlib import Path

from secure_store.core import plan
from secure_store.core.messages import DISK_FULL
from secure_store.metrics import Metrics
from secure_store.node.engine import Engine
from secure_store.node.routing import Routing
from secure_store.storage.audit_log import AuditLog, AuditUnavailableError
from secure_store.storage.disk_reserve import DiskReserve


class WriteGate:
    """The entry point of client writes, which owns the disk reserve."""

    def __init__(
        self, data_dir: Path, engine: Engine, routing: Routing, audit: AuditLog, metrics: Metrics
    ) -> None:
        self._engine = engine
        self._view = engine.view
        self._routing = routing
        self._audit = audit
        self._metrics = metrics
        self._disk_reserve = DiskReserve(data_dir)

    async def write(self, write: plan.Write) -> plan.WriteResult:
        """Perform a write, and wait until it is decided and its audit entry is written."""
        metrics = self._metrics
        metrics.writes += 1
        try:
            # While only the reserve is left, reject new values but allow other writes.
            if self.is_disk_full() and (
                self._engine.writer.is_full or any(isinstance(op, plan.SetOp) for op in write.ops)
            ):
                self._reject_unless_retry(write)
            result = await self._engine.write(write)
        except plan.WriteRejectedError:
            metrics.writes_rejected += 1
            raise
        except plan.OutcomeUnknownError:
            metrics.writes_unknown += 1
            raise
        metrics.writes_degraded += result.degraded
        audit_written = self._audit.wait_written(result.audit_seq) if result.audit_seq else None
        if audit_written is not None:
            try:
                await audit_written
            except AuditUnavailableError:
                raise plan.OutcomeUnknownError("Audit log unavailable") from None
        return result

    def _reject_unless_retry(self, write: plan.Write) -> None:
        """Reject a write because the disk is full, unless it retries a committed write."""
        idempotency = write.idempotency
        if idempotency is None or self._view.head_cached_response(idempotency.scope_hash) is None:
            raise plan.WriteRejectedError(DISK_FULL, not_primary=False)

    async def ensure_bootstrapped(self) -> None:
        """Make sure that the cluster exists, because its first record contains the token key.

        Raises:
            WriteRejectedError: This node cannot bootstrap a cluster now.
        """
        if self._view.token_key is not None:
            return
        # An empty write triggers the bootstrap.
        await self._engine.write(plan.Write((), lambda _: b""))
        if self._view.token_key is None:
            # Released `error` value: the cluster has not been bootstrapped.
            raise plan.WriteRejectedError("The store is not founded yet", not_primary=False)

    def is_disk_full(self) -> bool:
        """Return whether only the disk reserve is left, or a commit lacks space."""
        is_low = self._disk_reserve.is_full(
            time.monotonic(),
            is_primary=self._routing.accepts_writes(),
            reusable_bytes=self._engine.writer.reusable_bytes,
        )
        return is_low or self._engine.writer.is_full

    def has_spare_space(self) -> bool:
        """Return whether the free space clearly exceeds a primary's reserve."""
        return not self.is_disk_full() and self._disk_reserve.has_spare_space

    def is_full_replica(self) -> bool:
        """Return whether this node is a replica that has run out of disk space."""
        return not self._routing.accepts_writes() and self.is_disk_full()
