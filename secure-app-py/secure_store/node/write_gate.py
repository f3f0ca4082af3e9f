"""The node's checks before and after a client's write: disk space and the audit entry.

A snapshot announces its size, and a replica rejects it unless it fits above the disk's reserve. An
empty replica needs less space, because it moves the staged rows into the tables in small commits.
"""

import logging
import time
from math import ceil, inf
from pathlib import Path

from secure_store.core.keyspace import plan
from secure_store.core.replication.messages import DISK_FULL, Mode
from secure_store.metrics import Metrics
from secure_store.node.engine import Engine
from secure_store.node.routing import Routing
from secure_store.storage.audit.audit_log import AuditLog, AuditUnavailableError
from secure_store.storage.database.disk_reserve import DiskReserve

log = logging.getLogger(__name__)

COPY_RETRY_S = 10.0  # The primary's data may shrink, so a snapshot that was too large is retried.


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
        # The space that the latest rejected snapshot needs, and when to let the primary try again.
        self._copy_bytes = 0
        self._copy_retry_at_s = -inf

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
                metrics.writes_unknown += 1
                raise plan.OutcomeUnknownError("Audit log unavailable") from None
        return result

    def _reject_unless_retry(self, write: plan.Write) -> None:
        """Reject a write because the disk is full, unless it retries a committed write."""
        idempotency = write.idempotency
        # At time 0 no response has expired, so the lookup tries every name that may exist.
        if idempotency is None or plan.find_cached_response(idempotency, self._view, 0) is None:
            raise plan.WriteRejectedError(DISK_FULL, not_primary=False)

    async def ensure_bootstrapped(self) -> None:
        """Make sure that the cluster exists, because its first record contains the token key.

        Raises:
            WriteRejectedError: This node cannot bootstrap a cluster now.
        """
        if self._view.token_key is not None:
            return
        # An empty write triggers the bootstrap.
        await self._engine.write(plan.Write(()))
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
        if self._routing.accepts_writes():
            return False
        return self.is_disk_full() or (
            time.monotonic() < self._copy_retry_at_s and self._missing_copy_bytes() > 0
        )

    def admit_snapshot(self, size_bytes: int) -> bool:
        """Return whether a snapshot fits. Otherwise this replica counts as full for a while."""
        was_short = bool(self.copy_shortage())
        # Existing data is replaced in one transaction, so the write-ahead log holds a second copy.
        self._copy_bytes = size_bytes * (2 if self._engine.state.last.seq else 1)
        if not (shortage := self.copy_shortage()):
            self._copy_bytes = 0
            return True
        if not was_short:
            log.error("%s", shortage)
        self._copy_retry_at_s = time.monotonic() + COPY_RETRY_S
        return False

    def copy_shortage(self) -> str | None:
        """Return a description of the space that a rejected snapshot still lacks, or None."""
        if self._routing.accepts_writes() or (missing_bytes := self._missing_copy_bytes()) <= 0:
            return None
        is_strict = self._engine.state.desired.mode is Mode.STRICT  # The primary rejects writes.
        return (
            f"The disk is too full to copy the data of {self._routing.peer_id}: free another "
            f"{ceil(missing_bytes / (1 << 20))} MiB here"
            f"{'' if is_strict else ', or destroy values on that node'}."
        )

    def _missing_copy_bytes(self) -> float:
        if not self._copy_bytes:
            return 0
        self.is_disk_full()  # Measure the free space again.
        reusable_bytes = min(self._engine.writer.space.unused_bytes, self._copy_bytes // 2)
        return self._copy_bytes - reusable_bytes - self._disk_reserve.usable_bytes
