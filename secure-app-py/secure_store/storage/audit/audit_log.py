"""The audit log of a running node.

Entries are chained on the event loop, so their sequence numbers are known immediately. A *sink* is
one copy of the log on disk. Each sink has its own writer thread, and an entry counts as written
when any one sink has it. A sink that fails or hangs therefore cannot block the others (compare
Vault issue 18943). `/readyz` warns about such a sink. If it fails at startup or falls too far
behind, it is *abandoned*: it receives no entries until the next start copies them from another one.

There are three levels of urgency:

* Ordinary entries are batched for 0.1 s, then written and fsynced together.
* The entry of a write is passed to the OS before the response is sent, and fsynced with the next
  batch. Its content is already durable in the replication log (see `changes.AuditInfo`). The event
  loop writes it directly in `flush`, which takes a few microseconds. The thread takes over only if
  the file has failed, needs rotation or was slow.
* Urgent entries, such as denials and failures, are fsynced immediately.

If all sinks fail or hang, `unavailable_reason` reports it and the node rejects requests. Entries
that are already chained wait in memory. Rejected requests are only counted, and one entry
summarizes them after recovery.

Health probes are not audited, because liveness must not depend on a disk.
"""

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path

import msgspec

from secure_store.config import ConfigError
from secure_store.core.audit import AuditEntry, Checkpoint, LineEncoder
from secure_store.storage.audit.audit_archive import start_marker_path
from secure_store.storage.audit.audit_files import (
    LogTail,
    Sink,
    entries_after,
    read_tail,
    remove_torn_line,
    segments,
)
from secure_store.storage.audit.audit_worker import ChainEnd, FlushUrgency, SinkWorker
from secure_store.storage.keyring import Keyring
from secure_store.vendor.nodekit.lifecycle.set_aside import set_aside
from secure_store.vendor.nodekit.system.files import create_directory, write_durably
from secure_store.vendor.nodekit.system.tasks import fail_pending, set_result_if_pending

log = logging.getLogger(__name__)

WATCHDOG_INTERVAL_S = 0.1
MAX_UNWRITTEN_ENTRIES = 50_000
MAX_BACKLOG_BYTES = 16 << 20
MAX_STALLED_CHECKS = 10  # The disk counts as hung after this many checks without progress.
# A slow disk gets a multiple of the time that its latest syncs have taken, up to a limit.
SLOW_SYNC_FACTOR = 4
TIMED_SYNCS = 4
MAX_SLOW_STALLED_CHECKS = 100
COPY_BATCH_LINES = 10_000
# After entries were lost, skip more sequence numbers than can be used between two saved watermarks
# (see node/audit_outbox.py), so that no signed number is reused.
SEQ_SKIP_AFTER_LOSS = 100_000


class AuditUnavailableError(Exception):
    """No sink can be written, so the request must be rejected."""


class AuditLog:
    """An HMAC-chained log that is written to one or more sinks. Use it only on the event loop.

    Args:
        node_id: The name of this node.
        log_id: The identifier of the log in signed checkpoints.
        keyring: Provides the MAC key and the signing key.
        paths: The path of each sink.
        on_state: Called with the reason when the log fails, and with None when it recovers.
        on_lost: Called with a description when a file was deleted, replaced or truncated.
        halt: Called with the reason if a writer thread has raised an unexpected exception.
        known_seq: An entry that is known to have been durable before this start.
    """

    def __init__(
        self,
        node_id: str,
        log_id: str,
        keyring: Keyring,
        paths: tuple[Path, ...],
        *,
        on_state: Callable[[str | None], None],
        on_lost: Callable[[str], None] = lambda _: None,
        halt: Callable[[str], None] = lambda _: None,
        known_seq: int = 0,
    ) -> None:
        self._node_id = node_id
        self._log_id = log_id
        self._key = keyring.audit_mac_key
        self._encoder = LineEncoder(self._key)
        self._signer = keyring.signer
        self._on_state = on_state
        self._on_lost, self._halt = on_lost, halt
        self.torn_bytes = 0
        self.loss_description = ""
        """A description of the entries that were lost since the last run, if any."""
        self.has_broken_chain = False
        sinks = [Sink(path) for path in paths]
        # The (sequence number, MAC) of the last appended entry and of the last durable entry.
        self._chain_end = self._durable_end = self._recover(sinks, known_seq)
        self._written_seq = self._durable_end[0]
        self._workers = [SinkWorker(sink, self._durable_end, self._on_progress) for sink in sinks]
        self._loop: asyncio.AbstractEventLoop | None = None
        self._pending_reads: list[
            tuple[str, str, str, str, str, str, str, int]
        ] = []  # Not chained yet.
        self._fsync_waiters: deque[tuple[int, asyncio.Future[None]]] = deque()
        self._write_waiters: deque[tuple[int, asyncio.Future[None]]] = deque()
        self._stalled_checks = 0  # Consecutive watchdog checks without progress.
        self._sync_checks = deque([0], TIMED_SYNCS)  # Recent sync times, in watchdog checks.
        self._failure: str | None = None
        self._is_stopped = False
        self._rejected_count = 0
        self._watchdog: asyncio.TimerHandle | None = None
        # Both caches start at -1, which matches no sequence number and no timestamp.
        self._checkpoint = Checkpoint(log_id, "", node_id, -1)
        self._cached_second: tuple[int, str] = (-1, "")

    def _recover(self, sinks: list[Sink], known_seq: int) -> ChainEnd:
        """Repair sinks that end in an incomplete line or lag behind, and return the chain's end.

        If entries up to `known_seq` are missing, start new files and skip ahead to sequence numbers
        that no checkpoint can have covered. A sink that cannot be repaired keeps its `failure`.

        Raises:
            ConfigError: No sink is usable.
        """
        tails: dict[Sink, LogTail] = {}
        for sink in sinks:
            try:
                tails[sink] = _read_own_tail(sink.path, self._key)
            except OSError as e:
                sink.record_failure(e)
        # A sink that cannot be written may still be the one that has the most entries.
        longest = max(
            tails, key=lambda sink: (tails[sink].seq, tails[sink].is_chain_valid), default=sinks[0]
        )
        for sink, tail in tails.items():
            self.has_broken_chain = self.has_broken_chain or not tail.is_chain_valid
            try:
                if tail.mac != tails[longest].mac:
                    _prepare_to_continue(sink.path, tail, longest.path)
                if tail.torn_line:
                    remove_torn_line(sink.path, tail.torn_line)
                    self.torn_bytes += len(tail.torn_line)
                sink.open()
                if tail.seq < tails[longest].seq:
                    _copy_lines((raw for _, raw in entries_after(longest.path, tail.seq)), sink)
                if tails[longest].seq < known_seq and sink.failure is None:
                    sink.rotate()
            except OSError as e:
                sink.record_failure(e)
        if all(sink.failure for sink in sinks):
            raise ConfigError("; ".join(f"audit file {sink.failure}" for sink in sinks))
        seq, mac, *_ = tails[longest]
        if seq < known_seq:
            # Released audit text, in which "it" is the log.
            self.loss_description = f"it ended with entry {seq}, and {known_seq} was written"
            return known_seq + SEQ_SKIP_AFTER_LOSS, mac
        return seq, mac

    def start(self) -> None:
        """Start the writer threads."""
        self._loop = asyncio.get_running_loop()
        for worker in self._workers:
            worker.thread.start()

    @property
    def seq(self) -> int:
        """The sequence number of the last durable entry."""
        return self._durable_end[0]

    @property
    def last_seq(self) -> int:
        """The sequence number of the last entry, whether or not it is durable."""
        if self._pending_reads:
            self._chain_reads()
        return self._chain_end[0]

    @property
    def fsyncs(self) -> int:
        """The total number of fsyncs of all sinks."""
        return sum(worker.fsyncs for worker in self._workers)

    @property
    def readable_path(self) -> Path:
        """The path of the first sink that has all entries."""
        return min(self._workers, key=lambda each: (each.abandoned, bool(each.problem))).sink.path

    def readiness_warnings(self) -> list[str]:
        """Return a warning for each sink that is not being written, while another one is."""
        return [
            f"A copy of the audit log is not being written ({problem}). Free space or repair the "
            f"disk{', and then restart this node' if worker.abandoned else ''}."
            for worker in self._workers
            if self._failure is None and (problem := worker.problem)
        ]

    def check_files(self) -> None:
        """Request an immediate sync, which also detects deleted or rotated files."""
        for worker in self._workers:
            worker.raise_urgency(FlushUrgency.SYNCED)

    def stop(self) -> None:
        """Write pending entries and stop the threads. This blocks, so call it in an executor."""
        self._chain_reads()
        for worker in self._workers:
            worker.stop()
        deadline = time.monotonic() + 2.0
        for worker in self._workers:
            worker.thread.join(max(0.0, deadline - time.monotonic()))
        self._is_stopped = True

    def records_since(self, seq: int) -> set[tuple[int, str, str]]:
        """Return (record, request ID, timestamp) of each write logged after entry `seq`."""
        lines = (line for line, _ in entries_after(self.readable_path, seq))
        return {(line.record, line.request_id, line.ts) for line in lines if line.record}

    # Adding entries

    def unavailable_reason(self) -> str | None:
        """Return the reason why requests must be rejected now, or None.

        A disk counts as hung after about 1 s without progress, or later if its recent syncs were
        slow. That time is measured in watchdog checks, so a suspended process does not blame the
        disk.
        """
        if self._failure is not None:
            return self._failure
        unwritten = self._chain_end[0] - self._written_seq
        return "too many lines are waiting" if unwritten > MAX_UNWRITTEN_ENTRIES else None

    def append(
        self,
        action: str,
        *,
        addr: str,
        outcome: str,
        request_id: str,
        status: int,
        who: str,
        key: str = "",
        name: str = "",
        roles: str = "",
        detail: str = "",
        record: int = 0,
        epoch: int = 0,
        at_ms: int | None = None,
        urgent: bool = False,
    ) -> asyncio.Future[None] | None:
        """Append an entry. If `urgent`, return a future that completes when it is durable.

        Call `flush` after appending the entries of decided writes.
        """
        if self._pending_reads:
            self._chain_reads()  # Preserve the order of requests.
        seq = self._chain_end[0] + 1
        entry = AuditEntry(
            action=action,
            addr=addr,
            detail=detail,
            epoch=epoch,
            key=key,
            name=name,
            node=self._node_id,
            outcome=outcome,
            record=record,
            request_id=request_id,
            roles=roles,
            seq=seq,
            status=status,
            ts=self.format_timestamp(at_ms),
            who=who,
        )
        line, mac = self._encoder.encode(self._chain_end[1], entry)
        self._chain_end = end = (seq, mac)
        self._start_watchdog()
        urgency = FlushUrgency.SYNCED if urgent else FlushUrgency.BATCHED
        for worker in self._workers:
            worker.put(line, end, urgency)
        return self._add_waiter(self._fsync_waiters, seq) if urgent else None

    def append_event(self, action: str, detail: str = "", status: int = 0) -> None:
        """Append an entry about the node itself."""
        self.append(
            action,
            addr="",
            outcome="system",
            request_id="",
            status=status,
            who=f"node:{self._node_id}",
            detail=detail,
        )

    def append_read(
        self,
        action: str,
        addr: str,
        request_id: str,
        who: str,
        key: str,
        name: str = "",
        roles: str = "",
    ) -> None:
        """Append the entry of a successful read.

        For speed, reads are chained together at the end of the event loop iteration, or before any
        other entry.
        """
        if not self._pending_reads and self._loop is not None:
            self._loop.call_soon(self._chain_reads)
        self._pending_reads.append(
            (action, addr, request_id, who, key, name, roles, time.time_ns() // 1_000_000)
        )

    def _chain_reads(self) -> None:
        reads, self._pending_reads = self._pending_reads, []
        if not reads:
            return
        seq, mac = self._chain_end
        encode, node = self._encoder.encode, self._node_id
        lines: list[bytes] = []
        for action, addr, request_id, who, key, name, roles, at_ms in reads:
            seq += 1
            entry = AuditEntry(
                action=action,
                addr=addr,
                key=key,
                name=name,
                node=node,
                outcome="allowed",
                request_id=request_id,
                roles=roles,
                seq=seq,
                status=200,
                ts=self.format_timestamp(at_ms),
                who=who,
            )
            line, mac = encode(mac, entry)
            lines.append(line)
        self._chain_end = end = (seq, mac)
        self._start_watchdog()
        for worker in self._workers:
            worker.put(b"".join(lines), end, FlushUrgency.BATCHED)

    def _start_watchdog(self) -> None:
        if self._watchdog is None and self._loop is not None:
            self._watchdog = self._loop.call_later(WATCHDOG_INTERVAL_S, self._check_for_hang)

    def wait_written(self, seq: int) -> asyncio.Future[None] | None:
        """Return a future that completes when the OS has entry `seq`, or None if it already has."""
        return None if seq <= self._written_seq else self._add_waiter(self._write_waiters, seq)

    def flush(self) -> None:
        """Pass all entries to the OS, directly if a sink allows it and otherwise in the threads."""
        if self._loop is None:
            return
        if self._pending_reads:
            self._chain_reads()
        for worker in self._workers:
            if worker.try_write_directly():
                self._written_seq = max(self._written_seq, worker.written[0])
                return
        for worker in self._workers:
            worker.raise_urgency(FlushUrgency.WRITTEN)

    def count_rejection(self) -> None:
        """Count a request that was rejected because the log is unavailable.

        No entry is buffered for it, so memory stays bounded during an outage.
        """
        self._rejected_count += 1

    def _add_waiter(
        self, queue: deque[tuple[int, asyncio.Future[None]]], seq: int
    ) -> asyncio.Future[None] | None:
        if self._loop is None:
            return None
        future: asyncio.Future[None] = self._loop.create_future()
        queue.append((seq, future))
        return future

    def format_timestamp(self, at_ms: int | None) -> str:
        """Format UTC milliseconds for an entry. None means now."""
        ms = time.time_ns() // 1_000_000 if at_ms is None else at_ms
        second = ms // 1000
        if self._cached_second[0] != second:
            text = datetime.fromtimestamp(second, UTC).strftime("%Y-%m-%dT%H:%M:%S")
            self._cached_second = (second, text)
        return f"{self._cached_second[1]}.{ms % 1000:03d}Z"

    def signed_checkpoint(self) -> Checkpoint:
        """Return a signed checkpoint of the last durable entry.

        It is cached until the log grows.
        """
        seq, mac = self._durable_end
        if self._checkpoint.seq != seq:
            checkpoint = Checkpoint(self._log_id, mac.hex(), self._node_id, seq)
            signature = self._signer.sign(checkpoint.signed_text()).hex()
            self._checkpoint = msgspec.structs.replace(checkpoint, signature=signature)
        return self._checkpoint

    # Progress reports from the writer threads

    def _on_progress(self) -> None:
        """Schedule `_update_progress` on the event loop. This runs in a writer thread."""
        if self._loop is not None and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._update_progress)

    def _update_progress(self) -> None:
        """Wake up waiters, detect failure or recovery, and abandon lagging sinks."""
        for worker in self._workers:
            if worker.crash is not None:
                self._halt(f"writing {worker.sink.path} failed: {worker.crash!r}")
            while worker.sink.loss_reports:
                self._on_lost(worker.sink.loss_reports.popleft())
        active = [sink_worker for sink_worker in self._workers if not sink_worker.abandoned]
        durable = max(
            (sink_worker.durable for sink_worker in self._workers), key=lambda end: end[0]
        )
        written_seq = max(sink_worker.written[0] for sink_worker in self._workers)
        if durable[0] > self._durable_end[0]:
            self._sync_checks.append(self._stalled_checks)
        if durable[0] > self._durable_end[0] or written_seq > self._written_seq:
            self._stalled_checks = 0
        self._durable_end = durable
        self._written_seq = max(written_seq, durable[0])
        _resolve_waiters(self._fsync_waiters, durable[0])
        _resolve_waiters(self._write_waiters, self._written_seq)
        failures = [
            sink_worker.failure for sink_worker in active if sink_worker.failure is not None
        ]
        if len(failures) == len(active):
            self._fail("; ".join(failures))
        elif self._failure is not None and self.seq == self._chain_end[0]:
            self._failure = None
            self._on_state(None)
            self._log_rejections()
        up_to_date = [
            sink_worker
            for sink_worker in active
            if sink_worker.durable[0] == durable[0] and sink_worker.failure is None
        ]
        for candidate in active:
            if (
                candidate not in up_to_date
                and up_to_date
                and candidate.backlog_bytes > MAX_BACKLOG_BYTES
            ):
                candidate.abandon()

    def _fail(self, failure: str) -> None:
        if self._failure is None:
            self._failure = failure
            self._on_state(failure)
        for queue in (self._fsync_waiters, self._write_waiters):
            futures = (future for _, future in queue)
            fail_pending(futures, AuditUnavailableError("no audit sink can be written"))
            queue.clear()

    def _check_for_hang(self) -> None:
        """Fail the log if pending entries make no progress, so that requests do not hang."""
        self._watchdog = None
        if self._durable_end[0] == self._chain_end[0] or self._loop is None or self._is_stopped:
            self._stalled_checks = 0
            return
        self._stalled_checks += 1
        slow_checks = min(SLOW_SYNC_FACTOR * max(self._sync_checks), MAX_SLOW_STALLED_CHECKS)
        if self._stalled_checks >= max(MAX_STALLED_CHECKS, slow_checks):
            self._fail("the audit disk hangs")
        self._watchdog = self._loop.call_later(WATCHDOG_INTERVAL_S, self._check_for_hang)

    def _log_rejections(self) -> None:
        if self._rejected_count:
            count, self._rejected_count = self._rejected_count, 0
            self.append_event(
                "audit.refused",
                f"{count} requests were refused while no audit file could be written",
                503,
            )


def _read_own_tail(path: Path, key: bytes) -> LogTail:
    """Return the end of a sink, after setting aside a log that another data directory has written.

    Such a log remains after a restore or a lost disk. No key could verify a continuation of it.
    """
    if path.exists() and not path.is_file():  # A pipe stores nothing and may block.
        raise OSError("not a regular file; move it elsewhere")
    if read_tail(path, key).is_foreign:
        # The newest file moves last, so that the next start completes an interrupted move.
        log.warning(
            "%s was written with the keys of another data directory, so this node starts a new "
            "log. The old one is unchanged in %s",
            path,
            set_aside(path.parent, [start_marker_path(path), *segments(path)]),
            extra={"event": "audit_set_aside"},
        )
    return read_tail(path, key)


def _prepare_to_continue(path: Path, tail: LogTail, source: Path) -> None:
    """Make sure that a sink will pass verification after receiving the later entries of `source`.

    Raises:
        OSError: The two have diverged. A crash can leave the last entries in only one sink. If that
            sink is unreadable at the next start, the other one uses their sequence numbers again.
    """
    for line, _ in islice(entries_after(source, tail.seq - 1), 1):
        if line.seq == tail.seq and bytes.fromhex(line.mac) != tail.mac:
            raise OSError(f"entry {tail.seq} differs in {source}; move {path.name}* elsewhere")
    if not tail.seq and (marker := start_marker_path(source)).exists():
        create_directory(path.parent)
        write_durably(start_marker_path(path), marker.read_bytes())


def _resolve_waiters(queue: deque[tuple[int, asyncio.Future[None]]], seq: int) -> None:
    while queue and queue[0][0] <= seq:
        set_result_if_pending(queue.popleft()[1], None)


def _copy_lines(lines: Iterator[bytes], sink: Sink) -> None:
    """Append lines to a sink durably, until it fails."""
    while sink.failure is None and (batch := list(islice(lines, COPY_BATCH_LINES))):
        if sink.append(b"".join(batch)):
            sink.sync()
