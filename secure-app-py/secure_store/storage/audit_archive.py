"""Archiving of old audit log segments.

The segments move to another directory, where they can be verified as a log of their own. The
remaining log no longer starts at entry 1, so an authenticated start marker, `audit.log.begin`,
tells `audit verify` where it starts.
"""

from __future__ import annotations

import hashlib
import os
from pathlib import Path

import msgspec

from secure_store.core.audit import StartMarker, normalize_line, parse_line
from secure_store.storage.audit_files import older_numbers, segment_name, segments
from secure_store.vendor.nodekit.system.files import (
    copy_mode_and_owner,
    sync,
    sync_directory,
    unlink,
    write_durably,
)

_CHUNK = 1 << 20


def begin_path(log: Path) -> Path:
    """Return the path of a log's start marker."""
    return log.with_name(f"{log.name}.begin")


def read_begin(log: Path) -> StartMarker | None:
    """Return a log's start marker without verifying it, or None if it is missing or malformed."""
    try:
        return msgspec.json.decode(begin_path(log).read_bytes(), type=StartMarker)
    except (FileNotFoundError, msgspec.MsgspecError, UnicodeDecodeError):
        return None  # Without a marker, the log must start at entry 1.


def archive(
    log: Path, folder: Path, key: bytes, *, up_to_seq: int, why: str
) -> tuple[int, int] | None:
    """Move complete segments to `directory`, and write a start marker for the remaining log.

    Only segments whose entries are all at or before `up_to_seq` are moved. The node may be running.
    Segments are copied before they are deleted, so a crash cannot lose entries.

    Returns:
        The first remaining sequence number and the number of moved segments, or None if there was
        nothing to do.
    """
    seen: list[tuple[Path, int, bytes]] = []
    for segment in segments(log):
        first = _first(segment)
        if first is None or (seen and first[0] - 1 > up_to_seq):
            break
        seen.append((segment, *first))
    if not seen:
        return None
    *going, (_, seq, line) = seen
    begin = read_begin(log)
    if not going and (seq == 1 or (begin is not None and begin.seq == seq)):
        return None
    if going:
        _copy_all(log, [segment for segment, _, _ in going], folder)
    begin = StartMarker(seq, hashlib.sha256(line).hexdigest(), why).with_mac(key)
    write_durably(begin_path(log), msgspec.json.encode(begin), like=log)
    for segment, _, _ in going:
        unlink(segment)
    sync_directory(log.parent)
    return seq, len(going)


def _copy_all(log: Path, going: list[Path], folder: Path) -> None:
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    target = folder / log.name
    if not segments(target) and begin_path(log).exists():
        write_durably(begin_path(target), begin_path(log).read_bytes())
    kept = {_first(each) for each in segments(target)}
    for segment in going:
        if _first(segment) not in kept:  # An interrupted run may have copied it already.
            _copy(segment, segment_name(target, max(older_numbers(target), default=0) + 1))
    sync_directory(folder)


def _first(segment: Path) -> tuple[int, bytes] | None:
    """Return the sequence number and raw line of a segment's first entry, if it is valid."""
    with segment.open("rb") as f:
        raw = normalize_line(f.readline())
    parsed = parse_line(raw)
    return None if parsed is None else (parsed[0].seq, raw)


def _copy(source: Path, target: Path) -> None:
    scratch = target.with_name(f".{target.name}.new")
    with source.open("rb") as f, scratch.open("wb") as out:
        copy_mode_and_owner(out.fileno(), os.fstat(f.fileno()))
        while piece := f.read(_CHUNK):
            out.write(piece)
        out.flush()
        sync(out.fileno())
    scratch.replace(target)
