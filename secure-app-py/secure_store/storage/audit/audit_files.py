"""Writing, rotating and reading the files of the audit log.

A *sink* is one copy of the log: `audit.log` and its older segments, `audit.log.000001` and so on.
If a write fails, the sink buffers the data in memory. Once the disk works again, the sink truncates
the file to its last durable byte and rewrites the rest. All sinks therefore contain the same lines,
without gaps.
"""

import codecs
import io
import os
import re
import threading
from collections import deque
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import BinaryIO, NamedTuple

from secure_store.core.audit import FIRST_MAC, AuditLine, compute_mac, parse_line
from secure_store.vendor.nodekit.system.files import (
    copy_mode_and_owner,
    create_directory,
    flush_and_sync,
    rename,
    sync,
    sync_directory,
)

SEGMENT_BYTES = 64 << 20
_TAIL_BYTES = 64 << 10
# A MAC can be checked only with the previous line, and one edited line must not make a log foreign.
_MIN_TAIL_LINES = 4


class Sink:
    """One copy of the audit log, with size-based rotation.

    A worker thread opens, rotates, repairs and syncs the file. The event loop may also append, if
    `can_append_directly` allows it. Callers of `append` must hold `mutex`. `sync` takes the mutex
    itself, and releases it during the fsync.

    Data stays in memory until it is durable, because the contents of the file are undefined after a
    failed write or fsync. If another process deletes, replaces or truncates the file, the buffered
    data goes to a new file and a message is added to `loss_reports`.
    """

    def __init__(self, path: Path, segment_bytes: int = SEGMENT_BYTES) -> None:
        self.path = path
        self.mutex = threading.Lock()
        self._segment_bytes = segment_bytes
        self._fd = -1  # -1 while the file is closed.
        self._durable_bytes = 0  # Durable size of the current segment.
        self._unsynced = bytearray()  # The data after the durable part.
        self._written_bytes = 0  # How much of `_unsynced` has been passed to the OS.
        self._needs_truncate = False  # Whether the file may contain garbage after the durable part.
        self.failure: str | None = None
        self.loss_reports: deque[str] = deque()  # Messages that `AuditLog` has not collected.

    def open(self) -> None:
        """Open the current segment for appending."""
        create_directory(self.path.parent)
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
        self._fd = os.open(self.path, flags | getattr(os, "O_BINARY", 0), 0o600)
        sync(self._fd)  # A killed process may have left unsynced data in the page cache.
        self._durable_bytes = os.fstat(self._fd).st_size
        sync_directory(self.path.parent)

    def close(self) -> None:
        """Close the file, if it is open."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def append(self, data: bytes) -> bool:
        """Write `data` and any buffered data without an fsync. Return whether that succeeded.

        Written data survives a crash of the process, but not a power failure.
        """
        self._unsynced += data
        try:
            if self._fd < 0:
                self.open()
            if self._needs_truncate and not self._reopen_if_lost():
                os.ftruncate(self._fd, self._durable_bytes)
                self._needs_truncate = False
            if self._is_full(0):
                sync(self._fd)
                self._mark_durable(self._written_bytes)
                self.rotate()
            with memoryview(self._unsynced) as view:
                while self._written_bytes < len(view):
                    self._written_bytes += os.write(self._fd, view[self._written_bytes :])
        except OSError as e:
            self.record_failure(e)
            return False
        self.failure = None
        return True

    def can_append_directly(self, size: int) -> bool:
        """Return whether `size` bytes can be appended without a repair or a rotation."""
        is_healthy = self._fd >= 0 and self.failure is None and not self._needs_truncate
        return is_healthy and self._written_bytes == len(self._unsynced) and not self._is_full(size)

    def _is_full(self, extra_bytes: int) -> bool:
        size = self._durable_bytes + len(self._unsynced) + extra_bytes
        return self._durable_bytes > 0 and size > self._segment_bytes

    def sync(self) -> bool:
        """Make the data appended so far durable. Return whether that succeeded."""
        is_intact = False
        while not is_intact:
            with self.mutex:
                if self._needs_truncate:  # A direct write has failed since the caller's `append`.
                    return False
                fd, written = self._fd, self._written_bytes
            try:
                if written:
                    sync(fd)
                with self.mutex:
                    is_intact = not self._reopen_if_lost()
                    if is_intact:
                        self._mark_durable(written)
                    elif not self.append(b""):
                        return False
            except OSError as e:
                with self.mutex:
                    self.record_failure(e)
                return False
        return True

    def _reopen_if_lost(self) -> bool:
        """Switch to a new file if ours was deleted, replaced or truncated, and return True if so.

        Whatever is left at the path is preserved as an older segment.
        """
        open_stat = os.fstat(self._fd)
        try:
            path_stat = self.path.stat()
        except FileNotFoundError:
            path_stat = None
        # These texts are released, because they reach the audit log. "Cut" means truncated.
        if path_stat is None:
            problem = "is gone"
        elif (path_stat.st_dev, path_stat.st_ino) != (open_stat.st_dev, open_stat.st_ino):
            problem = "was replaced"
        elif open_stat.st_size < self._durable_bytes + self._written_bytes:
            problem = "was cut"
        else:
            return False
        self.loss_reports.append(f"{self.path} {problem}")
        self._durable_bytes = self._written_bytes = 0
        self._needs_truncate = False
        self.rotate()
        return True

    def _mark_durable(self, written: int) -> None:
        self._durable_bytes += written
        del self._unsynced[:written]
        # A direct write that fails during the fsync has already reset the count.
        self._written_bytes = max(0, self._written_bytes - written)

    def record_failure(self, e: OSError) -> None:
        """Set `failure`, and make the next `append` rewrite everything that is not durable."""
        self.failure = f"{self.path}: {e.strerror or e}"
        self._needs_truncate = True
        self._written_bytes = 0

    @property
    def backlog_bytes(self) -> int:
        """The number of bytes that are not durable yet."""
        return len(self._unsynced)

    def rotate(self) -> None:
        """Start a new file with the same owner and mode. A nonempty old file becomes a segment."""
        previous_stat = os.fstat(self._fd)
        self.close()
        if self.path.exists() and self.path.stat().st_size:
            rename(
                self.path, segment_path(self.path, max(segment_numbers(self.path), default=0) + 1)
            )
        self.open()
        copy_mode_and_owner(self._fd, previous_stat)


def segment_path(path: Path, number: int) -> Path:
    """Return the path of an older segment, such as `audit.log.000001`."""
    return path.with_name(f"{path.name}.{number:06d}")


def segment_numbers(path: Path) -> list[int]:
    """Return the numbers of a sink's older segments, oldest first."""
    pattern = re.compile(re.escape(path.name) + r"\.(\d{6,})")
    matches = (pattern.fullmatch(p.name) for p in path.parent.glob(path.name + ".*"))
    return sorted(int(m[1]) for m in matches if m)


def segments(path: Path) -> list[Path]:
    """Return all files of a sink, oldest first."""
    older = [segment_path(path, number) for number in segment_numbers(path)]
    return [*older, path] if path.exists() else older


def _follow_segments(path: Path) -> Iterator[Path]:
    """Yield the files of `segments`, and those that a running node completes in the meantime."""
    last_number = -1
    while numbers := [number for number in segment_numbers(path) if number > last_number]:
        yield from (segment_path(path, number) for number in numbers)
        last_number = numbers[-1]
    if path.exists():
        yield path


def raw_lines(path: Path) -> Iterator[bytes]:
    """Yield every line of a sink with its newline. An incomplete last line has none."""
    for segment in _follow_segments(path):
        with segment.open("rb") as f:
            # PowerShell's `>` writes UTF-16. `encoding.decode` would also take a zeroed first byte
            # for UTF-16, and the damaged log would then pass as one with an incomplete last line.
            if f.peek(2)[:2] in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE):
                with io.TextIOWrapper(f, "utf-16", errors="replace", newline="\n") as text:
                    yield from (line.encode() for line in text)
            else:
                yield from f


class LogTail(NamedTuple):
    """The end of a sink."""

    seq: int  # The sequence number of the last complete entry, or 0 if there is none.
    mac: bytes  # The MAC of that entry.
    torn_line: bytes  # An incomplete line after it, or b"".
    is_chain_valid: bool  # Whether the last complete line is an entry with the correct MAC.
    is_foreign: bool  # Whether all entries that were checked have a MAC of another key.


def read_tail(path: Path, key: bytes) -> LogTail:
    """Read and check the last lines of a sink. Use `verify` to check the whole log."""
    torn_line = b""
    complete_lines: list[bytes] = []
    for segment in reversed(segments(path)):
        with segment.open("rb") as f:
            start, data = f.seek(0, os.SEEK_END), b""
            # The entry of a transaction names all of its keys, so a line can be very long.
            while start and data.count(b"\n") <= _MIN_TAIL_LINES:
                start = f.seek(max(0, start - max(_TAIL_BYTES, len(data))))
                data = f.read()
        *lines, rest = data.split(b"\n")
        if segment == path:
            torn_line = rest
        complete_lines = [line + b"\n" for line in lines] + complete_lines
        if len(complete_lines) >= 2:
            break
    # A line that cannot be parsed was tampered with. The log continues from the last one that can.
    entries = list(filter(None, map(parse_line, complete_lines)))
    macs = [FIRST_MAC, *(bytes.fromhex(entry.line.mac) for entry in entries)]
    # The first entry here can be checked only if it starts the log.
    checks = [
        compute_mac(key, macs[index], entry.body) == macs[index + 1]
        for index, entry in enumerate(entries)
        if index or entry.line.seq == 1
    ]
    return LogTail(
        entries[-1].line.seq if entries else 0,
        macs[-1],
        torn_line,
        is_chain_valid=not complete_lines
        or (checks[-1:] == [True] and parse_line(complete_lines[-1]) is not None),
        is_foreign=bool(checks) and not any(checks),
    )


def remove_torn_line(path: Path, torn_line: bytes) -> None:
    """Truncate an incomplete last line, and save its bytes in a separate file."""
    new_size = path.stat().st_size - len(torn_line)
    saved_path = path.with_name(f"{path.name}.torn-{new_size}")
    with saved_path.open("wb") as f:
        f.write(torn_line)
        flush_and_sync(f)
    with path.open("r+b") as f:
        f.truncate(new_size)
        sync(f.fileno())
    sync_directory(path.parent)


def entries_after(path: Path, after_seq: int) -> Iterator[tuple[AuditLine, bytes]]:
    """Yield the valid entries after `after_seq`, each as (parsed line, raw line).

    A binary search finds the start, so the cost hardly depends on the length of the log.
    """
    files = segments(path)
    start = 0
    for index, segment in enumerate(files):
        with segment.open("rb") as f:
            parsed = parse_line(f.readline())
        if parsed is not None and parsed.line.seq <= after_seq + 1:
            start = index
    for segment in files[start:]:
        with segment.open("rb") as f:
            f.seek(_offset_before(f, after_seq))
            for raw in f:
                parsed = parse_line(raw)
                if parsed is not None and parsed.line.seq > after_seq:
                    yield parsed.line, raw


def newest_record(path: Path, key: bytes, after_seq: int) -> tuple[int, int, int]:
    """Find the newest log record that the audit entries after `after_seq` refer to.

    Entries with an invalid MAC are ignored.

    Returns:
        (record epoch, record sequence number, entry sequence number), or (0, 0, 0) if there is
        none.
    """
    newest = (0, 0, 0)
    previous_mac = FIRST_MAC
    for line, raw in entries_after(path, max(0, after_seq - 1)):
        if line.seq > after_seq and (line.epoch, line.record) > newest[:2]:
            parsed = parse_line(raw)
            if parsed is not None and compute_mac(key, previous_mac, parsed.body).hex() == line.mac:
                newest = (line.epoch, line.record, line.seq)
        previous_mac = bytes.fromhex(line.mac)
    return newest


def _offset_before(f: BinaryIO, after_seq: int) -> int:
    """Return the offset of a line at or shortly before entry `after_seq`, or 0."""
    low, high = 0, f.seek(0, os.SEEK_END)
    while high - low > _TAIL_BYTES:
        middle = (low + high) // 2
        f.seek(middle)
        f.readline()  # Skip the rest of the current line.
        line_start = f.tell()
        parsed = parse_line(f.readline())
        if parsed is not None and parsed.line.seq <= after_seq and line_start < high:
            low = line_start
        else:
            high = middle
    return low


def search_entries(
    path: Path, text: str, before: int, limit: int, max_scanned: int
) -> tuple[list[bytes], int | None]:
    """Search the `max_scanned` entries before entry `before` for `text`, ignoring case.

    Returns:
        Up to `limit` matching lines, newest first, and the value of `before` for the next page,
        which is None if there are no older entries.
    """
    needle, start = text.lower(), max(0, before - 1 - max_scanned)
    matches: deque[tuple[int, bytes]] = deque(maxlen=limit)
    is_empty = True
    for line, raw in entries_after(path, start):
        if line.seq >= before:
            break
        is_empty = False
        fields = (
            line.ts,
            line.who,
            line.name,
            line.roles,
            line.action,
            line.key,
            line.addr,
            line.outcome,
            str(line.status),
            line.detail,
            line.request_id,
        )
        if needle in " ".join(fields).lower():
            matches.append((line.seq, raw[:-1]))
    lines = [raw for _, raw in reversed(matches)]
    if len(matches) == limit:
        return lines, matches[0][0]
    return lines, None if is_empty or start == 0 else start + 1


def read_entries(path: Path, after_seq: int, limit: int) -> list[bytes]:
    """Return up to `limit` lines after entry `after_seq`, without newlines."""
    return [raw[:-1] for _, raw in islice(entries_after(path, after_seq), limit)]
