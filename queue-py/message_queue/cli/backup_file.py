"""The backup file, which is in the JSON Lines format.

The first line names the format. Each further line is one record (see `core/backup_records.py`). The
last line holds the SHA-256 hash of the records, so that a truncated or damaged file is rejected
before anything is restored.
"""

from __future__ import annotations

import codecs
import hashlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import BinaryIO, Final

import msgspec

from message_queue.core.backup_records import BackupRecord, MessageRecord, TopicRecord

VERSION: Final = 1
MAX_LINE_BYTES: Final = 48 << 20


class InvalidBackupError(Exception):
    """A file is not a complete backup that this release can read."""


class _Header(msgspec.Struct, frozen=True, tag="message-queue backup"):
    version: int
    started_at: str


class _Trailer(msgspec.Struct, frozen=True, tag="end"):
    sha256: str


_line_decoder: Final[msgspec.json.Decoder[BackupRecord | _Trailer]] = msgspec.json.Decoder(
    BackupRecord | _Trailer
)


@dataclass
class Contents:
    """A summary of the records in a backup."""

    queues: set[str] = field(default_factory=set)
    topics: set[str] = field(default_factory=set)
    messages: int = 0
    has_pending: bool = False
    sha256: str = ""

    def add(self, record: BackupRecord) -> None:
        """Count a record."""
        if isinstance(record, TopicRecord):
            self.topics.add(record.topic)
            return
        self.queues.add(record.queue)
        if isinstance(record, MessageRecord):
            self.messages += 1
            self.has_pending |= record.pending


class BackupWriter:
    """The writer of a backup file. Call `finish` after the last record."""

    def __init__(self, file: BinaryIO) -> None:
        self.contents = Contents()
        self._file = file
        self._hash = hashlib.sha256()
        self._declarations: dict[tuple[type, str], bytes] = {}
        started_at = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        file.write(msgspec.json.encode(_Header(VERSION, started_at)) + b"\n")

    def write(self, record: BackupRecord) -> None:
        """Append a record, unless it repeats the last one for the same queue or topic."""
        line = msgspec.json.encode(record)
        if not isinstance(record, MessageRecord):
            key = type(record), record.topic if isinstance(record, TopicRecord) else record.queue
            if self._declarations.get(key) == line:
                return
            self._declarations[key] = line
        self.contents.add(record)
        self._hash.update(line)
        self._file.write(line + b"\n")

    def finish(self) -> None:
        """Write the last line, which marks the backup as complete."""
        self._file.write(msgspec.json.encode(_Trailer(self._hash.hexdigest())) + b"\n")
        self._file.flush()


def read_records(
    file: BinaryIO, contents: Contents | None = None
) -> Iterator[tuple[BackupRecord, int]]:
    """Yield each record of a backup with its size in bytes, and finally set `contents.sha256`.

    Raises:
        InvalidBackupError: The file is invalid. Damage may be detected only after the last record.
        OSError: The file cannot be read.
    """
    file.seek(0)
    lines = iter(lambda: file.readline(MAX_LINE_BYTES), b"")
    _check_header(next(lines, b""))
    digest = hashlib.sha256()
    for number, line in enumerate(lines, 2):
        if line.isspace():
            continue
        try:
            record = _line_decoder.decode(line)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise InvalidBackupError(f"line {number} is damaged: {error}") from None
        if isinstance(record, _Trailer):
            if record.sha256 != digest.hexdigest():
                raise InvalidBackupError("the checksum is wrong, so the file has been changed")
            if not all(rest.isspace() for rest in lines):
                raise InvalidBackupError(f"more data follows the end at line {number}")
            if contents is not None:
                contents.sha256 = record.sha256
            return
        digest.update(line.strip())
        yield record, len(line)
    raise InvalidBackupError("the last line is missing, so the backup is incomplete")


def _check_header(line: bytes) -> None:
    try:
        header = msgspec.json.decode(line.removeprefix(codecs.BOM_UTF8), type=_Header)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        raise InvalidBackupError("this is not a file from `message-queue backup`") from None
    if header.version != VERSION:
        raise InvalidBackupError(f"format version {header.version} needs a later release")
