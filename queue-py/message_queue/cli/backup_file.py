"""The backup file, which is in the JSON Lines format.

The first line names the format. Each further line is one record (see `core/backup_records.py`). The
last line holds the SHA-256 hash of the records, so that a truncated or damaged file is rejected
before anything is restored.

Release 0.6.0 rejects a record whose `origin` has a `nack_reason`, but ignores unknown fields in the
last line. The reasons are therefore stored there, with a hash of their own.
"""

import codecs
import hashlib
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import count
from typing import BinaryIO, Final

import msgspec
from msgspec.structs import replace

from message_queue.core.backup_records import BackupRecord, MessageRecord, TopicRecord
from message_queue.vendor.nodekit.formats.json_codec import encode

VERSION: Final = 1
MAX_LINE_BYTES: Final = 48 << 20
MAX_REASONS_BYTES: Final = 16 << 20
"""The room for nack reasons in the last line. Any further reasons stay in their records."""
_COMPARISON = re.compile(rb'"numeric":\["[<=>]=?",[^]]*]')
_QUOTED_NUMBER = re.compile(rb'"(-?(?:0|[1-9]\d*)(?:\.\d+)?(?:E[+-]\d+)?)"')


class InvalidBackupError(Exception):
    """A file is not a complete backup that this release can read, or lacks a selected queue."""


class _Header(msgspec.Struct, frozen=True, tag="message-queue backup"):
    version: int
    started_at: str


class _Trailer(msgspec.Struct, frozen=True, omit_defaults=True, tag="end"):
    sha256: str
    nack_reasons: dict[int, str] = {}
    """The reason of each dead letter that has one, by its index among the messages."""
    nack_reasons_sha256: str = ""

    @classmethod
    def of(cls, sha256: str, reasons: dict[int, str]) -> _Trailer:
        reasons_hash = hashlib.sha256(msgspec.json.encode(reasons)).hexdigest() if reasons else ""
        return cls(sha256, reasons, reasons_hash)


_line_decoder: Final[msgspec.json.Decoder[BackupRecord | _Trailer]] = msgspec.json.Decoder(
    BackupRecord | _Trailer
)


@dataclass
class Contents:
    """A summary of the records in a backup, or of those that a restore has selected."""

    selection: frozenset[str] = frozenset()
    """The only queues to restore. If it is empty, all queues and topics are selected."""
    queues: set[str] = field(default_factory=set)
    topics: set[str] = field(default_factory=set)
    messages: int = 0
    has_pending: bool = False
    sha256: str = ""
    nack_reasons: dict[int, str] = field(default_factory=dict)

    def selects(self, record: BackupRecord) -> bool:
        """Return whether a record belongs to the selection."""
        return not self.selection or (
            not isinstance(record, TopicRecord) and record.queue in self.selection
        )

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
        self._reasons_bytes = 0
        self._declarations: dict[tuple[type, str], bytes] = {}
        started_at = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        file.write(msgspec.json.encode(_Header(VERSION, started_at)) + b"\n")

    def write(self, record: BackupRecord) -> None:
        """Append a record, unless it repeats the last one for the same queue or topic."""
        if isinstance(record, MessageRecord) and self._reasons_bytes < MAX_REASONS_BYTES:
            record = self._extract_reason(record)
        line = encode(record)  # A fraction in a filter is a `Decimal`, which must stay a number.
        if not isinstance(record, MessageRecord):
            key = type(record), record.topic if isinstance(record, TopicRecord) else record.queue
            if self._declarations.get(key) == line:
                return
            self._declarations[key] = line
        self.contents.add(record)
        self._hash.update(line)
        self._file.write(line + b"\n")

    def _extract_reason(self, record: MessageRecord) -> MessageRecord:
        """Keep a record's nack reason for the last line, and return the record without it."""
        origin = msgspec.json.decode(record.origin or "{}")
        if not (reason := origin.pop("nack_reason", None)):
            return record
        self.contents.nack_reasons[self.contents.messages] = reason
        self._reasons_bytes += len(msgspec.json.encode({self.contents.messages: reason}))
        return replace(record, origin=msgspec.json.encode(origin).decode())

    def finish(self) -> None:
        """Write the last line, which marks the backup as complete."""
        trailer = _Trailer.of(self._hash.hexdigest(), self.contents.nack_reasons)
        self._file.write(msgspec.json.encode(trailer) + b"\n")
        self._file.flush()


def read_records(file: BinaryIO, contents: Contents) -> Iterator[tuple[BackupRecord, int]]:
    """Yield each record of a backup with its size in bytes.

    The last line sets `contents.sha256` and `contents.nack_reasons`. The records therefore have
    their nack reasons only if `contents` comes from an earlier pass over the file.

    Raises:
        InvalidBackupError: The file is invalid. Damage may be detected only after the last record.
        OSError: The file cannot be read.
    """
    file.seek(0)
    lines = iter(lambda: file.readline(MAX_LINE_BYTES), b"")
    _check_header(next(lines, b""))
    digest, message_indexes = hashlib.sha256(), count()
    for number, line in enumerate(lines, 2):
        if line.isspace():
            continue
        try:
            record = _decode_line(line)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise InvalidBackupError(f"line {number} is damaged: {error}") from None
        if isinstance(record, _Trailer):
            if record != _Trailer.of(digest.hexdigest(), record.nack_reasons):
                raise InvalidBackupError("the checksum is wrong, so the file has been changed")
            if not all(rest.isspace() for rest in lines):
                raise InvalidBackupError(f"more data follows the end at line {number}")
            contents.sha256, contents.nack_reasons = record.sha256, record.nack_reasons
            return
        digest.update(line.strip())
        if isinstance(record, MessageRecord):
            reason = contents.nack_reasons.get(next(message_indexes))
            if reason and record.origin:
                member = f'"nack_reason":{msgspec.json.encode(reason).decode()}'
                record = replace(record, origin=f"{record.origin.removesuffix('}')},{member}}}")
        yield record, len(line)
    raise InvalidBackupError("the last line is missing, so the backup is incomplete")


def _decode_line(line: bytes) -> BackupRecord | _Trailer:
    """Decode a line, and repair the filters of a topic from release 0.8.0 or earlier.

    Those releases wrote each fraction in a filter as a string. In a `numeric` condition, a string
    is invalid and would fail the restore. Anywhere else, it may be what the user meant.
    """
    record = _line_decoder.decode(line)
    if isinstance(record, TopicRecord):
        repaired = _COMPARISON.sub(lambda match: _QUOTED_NUMBER.sub(rb"\1", match[0]), line)
        return _line_decoder.decode(repaired)
    return record


def _check_header(line: bytes) -> None:
    try:
        header = msgspec.json.decode(line.removeprefix(codecs.BOM_UTF8), type=_Header)
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        raise InvalidBackupError("this is not a file from `message-queue backup`") from None
    if header.version != VERSION:
        raise InvalidBackupError(f"format version {header.version} needs a later release")
