"""Tests that the header cache returns the same results as a full parse with llhttp."""

from __future__ import annotations

import httptools
import pytest

from nodekit.http.parser import parse_head

SIGNED = (
    b"POST / HTTP/1.1\r\nHost: h\r\nX-Amz-Date: 20261219T002313Z\r\nX-Request-Id: mine\r\n"
    b"Authorization: AWS4-HMAC-SHA256 x\r\nAccept: */*\r\nContent-Length: 120\r\n\r\n"
)


def parsed(head: bytes) -> dict[str, str]:
    found: list[tuple[str, str]] = []

    class Lines:
        def on_header(self, name: bytes, value: bytes) -> None:
            found.append((name.decode().lower(), value.decode("latin-1").strip(" \t")))

    httptools.HttpRequestParser(Lines()).feed_data(head)
    assert len(dict(found)) == len(found)
    return dict(found)


@pytest.mark.parametrize("other", [b"7", b"x", b" ", b"\t", b"\r", b"\n", b"\0", b"\xe9", b"\r\n:"])
def test_whichever_bytes_of_a_known_head_are_others(other: bytes) -> None:
    read = 0
    for at in range(SIGNED.index(b"Host"), len(SIGNED) - 4 - len(other) + 1):
        assert parse_head(SIGNED, len(SIGNED)) is not None
        changed = SIGNED[:at] + other + SIGNED[at + len(other) :]
        head = parse_head(changed, len(changed))
        if head is not None:
            read += changed != SIGNED
            fields, wanted = head[2], parsed(changed)
            assert {name: value.strip(" \t") for name, value in fields.headers.items()} == wanted
            assert fields.length == int(wanted["content-length"])
            assert fields.request_id == wanted["x-request-id"]
            assert (fields.authorization or "").strip(" \t") == wanted["authorization"]
    assert bool(read) == (other in (b"7", b"x", b" ", b"\t", b"\xe9"))
