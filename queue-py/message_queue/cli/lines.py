"""Incremental reading of lines from standard input."""

import codecs
from collections.abc import Callable, Iterator
from typing import NamedTuple

from message_queue.vendor.nodekit.formats import encoding

CHUNK_BYTES = 256 * 1024
MAX_LINE_CHARS = 64 << 20
"""A limit far above that of any node, which keeps input without line breaks from filling memory."""
_BYTE_ORDER_MARKS = (codecs.BOM_UTF8, codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE, codecs.BOM_UTF16_BE)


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

    The input may be in any Unicode encoding, and its lines may end with LF, CRLF or CR.

    Args:
        read: Returns the bytes that are available, up to a limit, or `b""` at the end.

    Raises:
        LineError: A line is not valid Unicode or is too long. All earlier lines have been yielded.
    """
    data = read(CHUNK_BYTES)
    while _is_too_short_to_detect(data) and (more := read(CHUNK_BYTES)):
        data += more
    name, mark_bytes = encoding.detect(data)
    decoder = codecs.getincrementaldecoder(name)()
    is_last, data = not data, data[mark_bytes:]
    partial_line, count = "", 0
    follows_cr = False  # The LF of a CRLF may be in the next read.
    while True:
        problem = None
        try:
            text = decoder.decode(data, is_last)
        except UnicodeDecodeError as error:
            text = error.object[: error.start].decode(name)
            problem = f"not valid {name.upper()}. Convert the input to UTF-8"
        if text:
            text, follows_cr = text.removeprefix("\n") if follows_cr else text, text.endswith("\r")
        text = text.replace("\r\n", "\n").replace("\r", "\n")
        *complete, partial_line = (partial_line + text).split("\n")
        if is_last and partial_line and problem is None:
            complete.append(partial_line)
        yield [Line(count + n, line) for n, line in enumerate(complete, 1)]
        count += len(complete)
        if len(partial_line) > MAX_LINE_CHARS:
            problem = "too long for a message"
        if problem is not None:
            raise LineError(count + 1, problem)
        if is_last:
            return
        data = read(CHUNK_BYTES)
        is_last = not data


def _is_too_short_to_detect(start: bytes) -> bool:
    """Return whether more bytes could change the encoding that `start` suggests."""
    return len(start) == 1 or any(
        0 < len(start) < len(mark) and mark.startswith(start) for mark in _BYTE_ORDER_MARKS
    )
