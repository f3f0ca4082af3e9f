"""Tests of how `send --lines` splits its input."""

from collections.abc import Iterator

import pytest

from message_queue.cli.lines import Line, LineError, read_lines


def lines_of(chunks: Iterator[bytes]) -> Iterator[Line]:
    for lines in read_lines(lambda _: next(chunks, b"")):
        yield from lines


@pytest.mark.parametrize("size", [1, 3, 100])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_lines_are_the_same_in_any_chunking(encoding: str, size: int) -> None:
    data = "a😀\r\n\nb\u2028c\rlast".encode(encoding)
    chunks = (data[start : start + size] for start in range(0, len(data), size))
    assert list(lines_of(chunks)) == [(1, "a😀"), (2, ""), (3, "b\u2028c"), (4, "last")]


@pytest.mark.parametrize("first", [b"1\n", b"1\r", b"1\r\n"])
def test_line_is_yielded_before_more_input_is_read(first: bytes) -> None:
    chunks = iter([first, b"2\n"])
    assert next(lines_of(chunks)).text == "1"
    assert list(chunks) == [b"2\n"]


@pytest.mark.parametrize("data", [b"", b"\xef\xbb\xbf"])
def test_empty_input_has_no_lines(data: bytes) -> None:
    assert not list(lines_of(iter([data])))


@pytest.mark.parametrize("data", [b"a\nb\xe9c\nd\n", b"a\nb\xc3"])
def test_invalid_text_is_reported_after_the_earlier_lines(data: bytes) -> None:
    lines = lines_of(iter([data]))
    assert next(lines).text == "a"
    with pytest.raises(LineError, match="line 2"):
        next(lines)


@pytest.mark.parametrize("text", ["a\r\nb\r\n", "\nb\n"])
@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_other_unicode_encoding_yields_no_line(encoding: str, text: str) -> None:
    with pytest.raises(LineError, match="line 1: not valid UTF-8"):
        next(lines_of(iter([text.encode(encoding)])))


def test_utf_16_is_detected_across_reads() -> None:
    with pytest.raises(LineError, match="line 1: not valid UTF-8"):
        next(lines_of(iter([b"a", b"\0\n\0"])))


def test_nul_in_a_later_line_is_text() -> None:
    lines = lines_of(iter([b"a\n", b"\0b\n", b"c\0\n"]))
    assert [line.text for line in lines] == ["a", "\0b", "c\0"]
