"""Raw HTTP requests for testing the API against `FakeNode`."""

from collections.abc import Sequence

import msgspec

from message_queue.core.ids import message_id

HEADERS = b"Host: 127.0.0.1:8000\r\nAccept: */*\r\nX-Request-Id: r-1\r\n"
PROBLEM_JSON_HEADERS = b"Host: localhost\r\nAccept: application/problem+json\r\n"
UNAVAILABLE_PARTITION, GARBLED_PARTITION, WAITING_PARTITION = 62, 61, 60
"""Partitions for which `FakeNode` simulates a failure or a delay.

In order, it reports an unknown outcome, returns a malformed response, or waits for the test.
"""


def lsn(seq: int) -> int:
    """Return the packed log sequence number of `seq` in epoch 5."""
    return 5 << 40 | seq


def fake_id(partition: int, seq: int) -> str:
    """Return a message ID. `FakeNode` acks multiples of 5 with 404, and multiples of 7 with 409."""
    return message_id(partition, lsn(seq))


def get(path: bytes, header_lines: bytes = HEADERS) -> bytes:
    return b"GET %s HTTP/1.1\r\n%s\r\n" % (path, header_lines)


def post(path: bytes, body: object, header_lines: bytes = HEADERS) -> bytes:
    text = body if isinstance(body, bytes) else msgspec.json.encode(body)
    return b"POST %s HTTP/1.1\r\n%sContent-Length: %d\r\n\r\n%s" % (
        path,
        header_lines,
        len(text),
        text,
    )


def produce(queue: str, header_lines: bytes = HEADERS, **fields: object) -> bytes:
    return post(b"/produce", {"queue": queue, "body": [1, "ü"], **fields}, header_lines)


def ack(*targets: tuple[int, int], **fields: object) -> bytes:
    """Return an ack request. Each target is a pair of a partition and a sequence number."""
    ids: Sequence[str] = [fake_id(*target) for target in targets]
    id_fields = {"message_id": ids[0]} if len(ids) == 1 else {"message_ids": ids}
    return post(b"/ack", id_fields | fields)


NEXT_CONSUME = {"queue": "ready", "max": 3, "wait_ms": 5}
COMMON_REQUESTS = {
    "produce": produce("q"),
    "batch": post(b"/produce", {"queue": "q", "messages": [{"body": 1}, {"body": {"a": []}}]}),
    "all fields": produce(
        "q", headers={"a": 1}, delay_ms=5, priority=9, ttl_ms=7, dedupe_id="d", group_id="g"
    ),
    "duplicate": produce("dup"),
    "unknown outcome": produce("gone"),
    "no quorum": produce("none"),
    "queue full, synchronous": produce("at-once"),
    "malformed owner response": produce("bad"),
    "produce crashes": produce("boom"),
    "no body": post(b"/produce", {"queue": "q"}),
    "both bodies": post(b"/produce", {"queue": "q", "body": 1, "messages": [{"body": 1}]}),
    "bad field": produce("q", priority=10),
    "unknown field": produce("q", colour="red"),
    "invalid JSON": post(b"/produce", b"{"),
    "deep": post(b"/produce", b'{"queue":"q","body":' + b"[" * 70 + b"]" * 70 + b"}"),
    "huge number": post(b"/produce", b'{"queue":"q","body":99999999999999999999}'),
    "invalid UTF-8": post(b"/produce", b'{"queue":"q","body":"\xff"}'),
    "lone surrogate": post(b"/produce", b'{"queue":"q","body":"\\ud800"}'),
    "long name": produce("ü" * 200),
    "own request id": produce("q", b"host: a\r\nX-REQUEST-ID: a.b:c-\r\n"),
    "keep-alive": produce("q", HEADERS + b"Connection: Keep-Alive\r\n"),
    "no request id": produce(
        "q", b"Host: localhost\r\nUser-Agent: x\r\nContent-Type: text/plain\r\n"
    ),
    "behind a proxy": produce("q", HEADERS + b"Via: 1.1 x\r\nX-Forwarded-For: 1.2.3.4, 5\r\n"),
    "traced": produce("q", HEADERS + b"traceparent: 00-1-2-01\r\n"),
    "ready": get(b"/consume?queue=ready"),
    "ready, many": get(b"/consume?queue=ready&max=10&wait_ms=0&visibility_ms=5"),
    "escaped": get(b"/consume?queue=ready%20%C3%A4+x%2541"),
    "later": get(b"/consume?queue=later&wait_ms=5"),
    "may be forwarded": get(b"/consume?queue=ready&forward=true"),
    "empty": get(b"/consume?queue=empty"),
    "consume 503": get(b"/consume?queue=gone"),
    "consume crashes": get(b"/consume?queue=boom"),
    "consume, length 0": get(b"/consume?queue=ready", HEADERS + b"Content-Length: 0\r\n"),
    "ack": ack((1, 1)),
    "ack with receipt": ack((1, 1), receipt="5.1"),
    "ack 404": ack((1, 5)),
    "ack 409": ack((1, 7)),
    "ack, invalid id": post(b"/ack", {"message_id": "invalid"}),
    "ack, invalid partition": post(b"/ack", {"message_id": fake_id(100, 1)}),
    "ack, unknown outcome": ack((UNAVAILABLE_PARTITION, 1)),
    "ack, malformed result": ack((GARBLED_PARTITION, 1)),
    "acks": ack((1, 1), (2, 5), (1, 7), (3, 1), (2, 2)),
    "acks, one unknown": ack((1, 1), (UNAVAILABLE_PARTITION, 1), (3, 5)),
    "acks, one malformed result": ack((1, 1), (GARBLED_PARTITION, 1), (3, 5)),
    "acks, invalid ids": post(b"/ack", {"message_ids": ["a", "b"]}),
    "acks with a receipt": ack((1, 1), (1, 2), receipt="5.1"),
    "ack nothing": post(b"/ack", {}),
    "ack twice": post(b"/ack", {"message_id": "a", "message_ids": ["a"]}),
    "ack and fetch": ack((1, 1), next=NEXT_CONSUME),
    "acks and fetch": ack((1, 1), (2, 1), next=NEXT_CONSUME | {"queue": "later"}),
    "ack, overtaken, fetches nothing": ack((1, 7), next=NEXT_CONSUME),
    "ack and fetch a long name": ack((1, 1), next={"queue": "ü" * 200}),
    "ack and fetch crashes": ack((1, 1), next={"queue": "boom"}),
    "nack": post(b"/nack", {"message_id": fake_id(1, 1), "receipt": "5.1", "delay_ms": 9}),
    "nack 404": post(b"/nack", {"message_id": fake_id(1, 5), "receipt": "5.1"}),
    "nack, no receipt": post(b"/nack", {"message_id": fake_id(1, 1)}),
    "nack, invalid id": post(b"/nack", {"message_id": "invalid"}),
    "nack, bad": post(b"/nack", {"message_id": fake_id(1, 1), "delay_ms": -1}),
    "extend": post(b"/extend", {"message_id": fake_id(1, 1), "receipt": "5.1", "visibility_ms": 9}),
    "extend, invalid id": post(b"/extend", {"message_id": "invalid", "visibility_ms": 9}),
    "extend, no visibility": post(b"/extend", {"message_id": fake_id(1, 1)}),
}
"""Requests that the HTTP server handles on its fast path, without aiohttp."""

UNUSUAL_REQUESTS = {
    "consume, forward=false": get(b"/consume?queue=ready&forward=false"),
    "produce, forward=false": post(b"/produce?forward=false", {"queue": "q", "body": 1}),
    "produce, may be forwarded": post(b"/produce?forward=true", {"queue": "q", "body": 1}),
    "produce, query": post(b"/produce?", {"queue": "q", "body": 1}),
    "no queue": get(b"/consume"),
    "empty query": get(b"/consume?"),
    "repeated parameter": get(b"/consume?queue=a&queue=b"),
    "unknown parameter": get(b"/consume?queue=ready&colour=red"),
    "bad parameter": get(b"/consume?queue=ready&max=0"),
    "nul": get(b"/consume?queue=ready%00"),
    "long query": get(b"/consume?queue=ready" + b"y" * 600),
    "consume with a body": get(b"/consume?queue=ready", HEADERS + b"Content-Length: 2\r\n") + b"{}",
    "head": get(b"/consume?queue=ready").replace(b"GET", b"HEAD"),
    "wrong method": get(b"/produce"),
    "post consume": post(b"/consume?queue=ready", b"{}"),
    "absolute": post(b"http://x/produce", {"queue": "q", "body": 1}),
    "escaped path": post(b"/%70roduce", {"queue": "q", "body": 1}),
    "unknown": get(b"/nothing"),
    "status": get(b"/status"),
    "problem": post(b"/produce", b"{", PROBLEM_JSON_HEADERS),
    "same origin": produce("q", HEADERS + b"Origin: http://127.0.0.1:8000\r\n"),
    "foreign origin": produce("q", HEADERS + b"Origin: http://evil\r\n"),
    "odd request id": produce("q", b"Host: localhost\r\nX-Request-Id: a b\r\n"),
    "empty request id": produce("q", b"Host: localhost\r\nX-Request-Id:\r\n"),
    "two request ids": produce("q", HEADERS + b"x-request-id: r-2\r\n"),
    "connection close": produce("q", HEADERS + b"Connection: close\r\n"),
    "HTTP/1.0": produce("q").replace(b"HTTP/1.1", b"HTTP/1.0"),
    "expect continue": produce("q", HEADERS + b"Expect: 100-continue\r\n"),
    "unknown header": produce("q", HEADERS + b"Colour: red\r\n"),
    "gzip encoding": produce("q", HEADERS + b"Content-Encoding: gzip\r\n"),
    "empty body": post(b"/produce", b""),
    "too big": post(b"/produce", b'{"queue":"q","body":"%b"}' % (b"x" * 2000)),
    "chunked": b"POST /produce HTTP/1.1\r\n%sTransfer-Encoding: chunked\r\n\r\n%b0\r\n\r\n"
    % (HEADERS, b'12\r\n{"queue":"q","body\r\n4\r\n":1}\r\n'),
    "no host": post(b"/produce", {"queue": "q", "body": 1}, b""),
    "two lengths": produce("q", HEADERS + b"Content-Length: 3\r\n"),
    "stream": get(b"/stream", HEADERS + b"Connection: upgrade\r\nUpgrade: websocket\r\n"),
}

UNUSUAL_STATUSES = {
    100: ("expect continue",),
    200: ("consume with a body", "status"),
    400: ("no queue", "empty query", "repeated parameter", "unknown parameter", "bad parameter",
          "nul", "long query", "problem", "gzip encoding", "empty body", "no host", "two lengths",
          "stream"),
    403: ("foreign origin",),
    404: ("unknown",),
    405: ("head", "wrong method", "post consume"),
    413: ("too big",),
    421: ("consume, forward=false", "produce, forward=false"),
}  # fmt: skip
"""The names of the unusual requests by expected status. All others expect 201."""
