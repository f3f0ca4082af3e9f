"""Archiving of old audit log segments.

The segments move to another directory, where they can be verified as a log of their own. The
remaining log no longer starts at entry 1, so an authenticated start marker, `audit.log.begin`,
tells `audit verify` where it starts.

An operator may move the archived segments elsewhere, where a repeated name would overwrite older
entries. `audit.log.archived`, next to the log, therefore stores the last number that was used.
"""

import filecmp
import hashlib
import os
import shutil
from contextlib import suppress
from pathlib import Path

import msgspec

from secure_store.config import ConfigError
from secure_store.core.audit import StartMarker, normalize_line, parse_line
from secure_store.storage.audit.audit_files import (
    read_tail,
    segment_numbers,
    segment_path,
    segments,
)
from secure_store.vendor.nodekit.system.files import (
    copy_mode_and_owner,
    create_directory,
    flush_and_sync,
    rename,
    sync,
    sync_directory,
    temporary_path,
    unlink,
    write_durably,
)

_CHUNK_BYTES = 1 << 20
# Releases up to 0.7.0 stored no number. This many segments (625 GiB) are assumed to exceed theirs.
_MAX_UNRECORDED_SEGMENTS = 10_000


def start_marker_path(log: Path) -> Path:
    """Return the path of a log's start marker."""
    return log.with_name(f"{log.name}.begin")


def read_start_marker(log: Path) -> StartMarker | None:
    """Return a log's start marker without verifying it, or None if it is missing or malformed."""
    try:
        return msgspec.json.decode(start_marker_path(log).read_bytes(), type=StartMarker)
    except FileNotFoundError, msgspec.MsgspecError, UnicodeDecodeError:
        return None  # Without a marker, the log must start at entry 1.


def archive(
    log: Path, directory: Path, key: bytes, *, up_to_seq: int, reason: str
) -> tuple[int, int] | None:
    """Move complete segments to `directory`, and write a start marker for the remaining log.

    Only segments whose entries are all at or before `up_to_seq` are moved. The node may be running.
    A segment is deleted only after `directory` has a durable copy of exactly its content.

    Returns:
        The first remaining sequence number and the number of moved segments, or None if there was
        nothing to do.

    Raises:
        ConfigError: `directory` is not an archive of this log. Nothing has changed.
    """
    target = directory / log.name
    _check_target(log, target, key)
    # (segment, first sequence number, first line). The last candidate stays and starts the log.
    candidates: list[tuple[Path, int, bytes]] = []
    for segment in segments(log):
        first_entry = _read_first_line(segment)
        if first_entry is None or (candidates and first_entry[0] - 1 > up_to_seq):
            break
        candidates.append((segment, *first_entry))
    if not candidates:
        return None
    *to_move, (_, seq, line) = candidates
    marker = read_start_marker(log)
    if not to_move and (seq == 1 or (marker is not None and marker.seq == seq)):
        return None
    if to_move:
        _copy_segments(log, to_move, target)
    marker = StartMarker(seq, hashlib.sha256(line).hexdigest(), reason).with_mac(key)
    write_durably(start_marker_path(log), msgspec.json.encode(marker), like=log)
    for segment, _, _ in to_move:
        unlink(segment)
    sync_directory(log.parent)
    return seq, len(to_move)


def _check_target(log: Path, target: Path, key: bytes) -> None:
    """Raise `ConfigError` unless `target` is absent or is an archive with this log's keys."""
    if target.parent.exists() and target.parent.samefile(log.parent):
        problem = f"{target.parent} is the log's own directory"
    elif read_tail(target, key).is_foreign:
        problem = (
            f"{target} was written with the keys of another data directory, such as this node's "
            "previous disk"
        )
    elif target.exists():  # An archive has only numbered segments, which never change.
        problem = f"{target} is a log in use or a copy of one, not an archive"
    else:
        return
    raise ConfigError(f"{problem}. Choose a new directory for --to")


def _find_copies(to_move: list[tuple[Path, int, bytes]], target: Path) -> dict[Path, Path]:
    """Return the copies that the archive already has, as after an interrupted run, by segment.

    Raises:
        ConfigError: A file starts like one of the segments, but is not a separate copy of it.
    """
    sources = {(seq, line): segment for segment, seq, line in to_move}
    copies = {}
    for existing in segments(target):
        first_entry = _read_first_line(existing)
        if first_entry is None or (segment := sources.get(first_entry)) is None:
            continue
        if existing.samefile(segment) or not filecmp.cmp(existing, segment, shallow=False):
            raise ConfigError(
                f"{existing} starts like {segment}, but is not a complete and separate copy of "
                "it. Move that file elsewhere, or choose a new directory for --to"
            )
        copies[segment] = existing
    return copies


def _copy_segments(log: Path, to_move: list[tuple[Path, int, bytes]], target: Path) -> None:
    copies = _find_copies(to_move, target)
    create_directory(target.parent, 0o700)
    if not segments(target) and start_marker_path(log).exists():
        write_durably(start_marker_path(target), start_marker_path(log).read_bytes())
    number_path, numbers = log.with_name(f"{log.name}.archived"), segment_numbers(target)
    with suppress(FileNotFoundError, ValueError):
        numbers.append(int(number_path.read_bytes()))
    # Without any record, each earlier entry may have had a segment of its own.
    number = max(numbers, default=min(to_move[0][1] - 1, _MAX_UNRECORDED_SEGMENTS))
    for segment, _, _ in to_move:
        if segment in copies:
            with copies[segment].open("rb+") as copy:  # Another program may not have synced it.
                sync(copy.fileno())
        else:
            number += 1
            _copy_file(segment, segment_path(target, number))
    sync_directory(target.parent)
    write_durably(number_path, b"%d\n" % number, like=log)


def _read_first_line(segment: Path) -> tuple[int, bytes] | None:
    """Return the sequence number and raw line of a segment's first entry, if it is valid."""
    with segment.open("rb") as f:
        raw = normalize_line(f.readline())
    parsed = parse_line(raw)
    return None if parsed is None else (parsed.line.seq, raw)


def _copy_file(source: Path, target: Path) -> None:
    temp_path = temporary_path(target)
    try:
        with source.open("rb") as f, temp_path.open("xb") as out:
            copy_mode_and_owner(out.fileno(), os.fstat(f.fileno()))
            shutil.copyfileobj(f, out, _CHUNK_BYTES)
            flush_and_sync(out)
        rename(temp_path, target)
    finally:
        unlink(temp_path, missing_ok=True)
