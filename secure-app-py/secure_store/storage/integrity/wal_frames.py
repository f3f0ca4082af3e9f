"""The recovery of the pages that follow a damaged frame of SQLite's write-ahead log.

SQLite ignores those frames, because each checksum depends on the previous one. A salvage can use
them, because every row is authenticated. See https://www.sqlite.org/fileformat.html#walformat.
"""

import struct
from itertools import pairwise
from pathlib import Path

from secure_store.storage.database.connection import PAGE_BYTES

_HEADER_BYTES = 32
_HEADER_SALT = slice(16, 24)
# The page's number, the database's page count if the frame ends a commit or else 0, and the salt.
_FRAME_HEADER = struct.Struct(">II8s8x")
_FRAME_BYTES = _FRAME_HEADER.size + PAGE_BYTES


def apply_frames(wal: Path, database: Path) -> None:
    """Write the committed pages of a log into a private copy of its database."""
    content = wal.read_bytes()
    offsets = range(_HEADER_BYTES, len(content) - _FRAME_BYTES + 1, _FRAME_BYTES)
    headers = [_FRAME_HEADER.unpack_from(content, offset) for offset in offsets]
    # SQLite overwrites the log from its start with a new salt. A damaged salt occurs only once.
    salts = [content[_HEADER_SALT], *(salt for _, _, salt in headers)]
    current_salt = next((a for a, b in pairwise(salts) if a == b and any(a)), None)
    max_page = database.stat().st_size // PAGE_BYTES + len(headers)
    transaction: dict[int, bytes] = {}
    with database.open("r+b") as file:
        for offset, (page, page_count, salt) in zip(offsets, headers, strict=True):
            if salt != current_salt or not 0 < page <= max_page:
                continue
            transaction[page] = content[offset + _FRAME_HEADER.size : offset + _FRAME_BYTES]
            while page_count and transaction:
                number, image = transaction.popitem()
                file.seek((number - 1) * PAGE_BYTES)
                file.write(image)
