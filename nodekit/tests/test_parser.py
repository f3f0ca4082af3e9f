"""Tests that the header cache returns the same results as a full parse with llhttp."""

import httptools
import pytest

from nodekit.http.parser import parse_head

SIGNED = (
    b"POST / HTTP/1.1\r\nHost: h\r\nX-Amz-Date: 20261219T002313Z\r\nX-Request-Id: mine\r\n"
    b"Authorization: AWS4-HMAC-SHA256 x\r\nAccept: */*\r\nContent-Length: 120\r\n\r\n"
)


def parse_with_llhttp(head: bytes) -> dict[str, str]:
    headers: list[tuple[str, str]] = []

    class Collector:
        def on_header(self, name: bytes, value: bytes) -> None:
            headers.append((name.decode().lower(), value.decode("latin-1").strip(" \t")))

    httptools.HttpRequestParser(Collector()).feed_data(head)
    assert len(dict(headers)) == len(headers)
    return dict(headers)


@pytest.mark.parametrize(
    "replacement", [b"7", b"x", b" ", b"\t", b"\r", b"\n", b"\0", b"\xe9", b"\r\n:"]
)
def test_modified_head_is_parsed_correctly_or_rejected(replacement: bytes) -> None:
    """Overwrite each position in the headers, while the original's layout is in the cache."""
    accepted_count = 0
    for offset in range(SIGNED.index(b"Host"), len(SIGNED) - 4 - len(replacement) + 1):
        assert parse_head(SIGNED, len(SIGNED)) is not None
        modified_head = SIGNED[:offset] + replacement + SIGNED[offset + len(replacement) :]
        head = parse_head(modified_head, len(modified_head))
        if head is not None:
            accepted_count += modified_head != SIGNED
            parsed_headers, expected = head[2], parse_with_llhttp(modified_head)
            assert {
                name: value.strip(" \t") for name, value in parsed_headers.headers.items()
            } == expected
            assert parsed_headers.length == int(expected["content-length"])
            assert parsed_headers.request_id == expected["x-request-id"]
            assert (parsed_headers.authorization or "").strip(" \t") == expected["authorization"]
    # Only replacements that are legal in a header value can produce a valid head.
    assert bool(accepted_count) == (replacement in (b"7", b"x", b" ", b"\t", b"\xe9"))
