"""Moving the older part of an audit log away, so that what stays is still whole to `audit verify`.

Segments go to a folder of their own, where they can be verified as a log. What stays begins with an
entry that follows none: `audit.log.begin` says that this is right, sealed by the log's own key.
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
    return log.with_name(f"{log.name}.begin")


def read_begin(log: Path) -> StartMarker | None:
    """What the log says of its beginning (to be checked against its first line). Raises OSError."""
    try:
        return msgspec.json.decode(begin_path(log).read_bytes(), type=StartMarker)
    except (FileNotFoundError, msgspec.MsgspecError, UnicodeDecodeError):
        return None  # then it must begin with entry 1


def archive(
    log: Path, folder: Path, key: bytes, *, up_to_seq: int, why: str
) -> tuple[int, int] | None:
    """Move the older segments whose entries are `up_to_seq` or older to `folder`, and say that the
    log rightly begins with what stays: gives that entry's number, and how many segments went; None
    if there was nothing to do. The node may be running. At any moment every line is in one place at
    least. Raises OSError."""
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
        if _first(segment) not in kept:  # else an earlier try came so far
            _copy(segment, segment_name(target, max(older_numbers(target), default=0) + 1))
    sync_directory(folder)


def _first(segment: Path) -> tuple[int, bytes] | None:
    """The number of a segment's first entry, and the line."""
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
