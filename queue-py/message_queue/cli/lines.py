"""Incremental reading of lines from standard input."""

import codecs
import re
from collections.abc import Callable, Iterator
from itertools import takewhile
from typing import NamedTuple

CHUNK_BYTES = 256 * 1024
MAX_LINE_CHARS = 64 << 20
"""A limit far above that of any node, which keeps input without line breaks from filling memory."""
_NOT_UTF_8 = re.compile("[\udc80-\udcff]")  # A byte that the decoder has escaped.


class Line(NamedTuple):
    """A line without its line break. Numbers start at 1."""

    number: int
    text: str


class LineError(ValueError):
    """A line cannot be used. The message starts with its number."""

    def __init__(self, number: int, reason: str) -> None:
        super().__init__(f"line {number}: {reason}")


def read_lines(read: Callable[[int], bytes]) -> Iterator[list[Line]]:
    """Yield the lines that each read completes, without waiting for more input.

    The input must be UTF-8, and its lines may end with LF, CRLF or CR.

    Args:
        read: Returns the bytes that are available, up to a limit, or `b""` at the end.

    Raises:
        LineError: A line is not UTF-8 or is too long. All earlier lines have been yielded.
    """
    decoder = codecs.getincrementaldecoder("utf-8-sig")("surrogateescape")
    partial_line, first_bytes, count, is_last, follows_cr = "", b"", 0, False, False
    while not is_last:
        data = read(CHUNK_BYTES)
        is_last = not data
        # UTF-16 without a byte order mark would often pass the decoder.
        if b"\0" in (first_bytes := (first_bytes + data[:2])[:2]):
            reason = "not valid UTF-8 text (NUL in the first two bytes). Convert the input to UTF-8"
            raise LineError(1, reason)
        # A CR ends its line immediately, although the LF of a CRLF may be in the next read.
        decoded = decoder.decode(data.removeprefix(b"\n") if follows_cr else data, is_last)
        follows_cr = data.endswith(b"\r")
        decoded = decoded.replace("\r\n", "\n").replace("\r", "\n")
        *complete, partial_line = (partial_line + decoded).split("\n")
        if is_last and partial_line:
            complete.append(partial_line)
        valid = list(takewhile(lambda text: not _NOT_UTF_8.search(text), complete))
        yield [Line(count + n, text) for n, text in enumerate(valid, 1)]
        count += len(valid)
        if len(valid) < len(complete):
            raise LineError(count + 1, "not valid UTF-8. Convert the input to UTF-8")
        if len(partial_line) > MAX_LINE_CHARS:
            raise LineError(count + 1, "too long for a message")
