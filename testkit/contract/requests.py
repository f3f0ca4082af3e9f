"""Contract checks for unusual and invalid requests, which must never cause a 500 response."""

import gzip
import json
from typing import Any, Final

from testkit.cluster import Reply
from testkit.contract.service import Target

UNKNOWN_FIELD: Final = "no_such_field_x"
NESTING_DEPTH: Final = 100_000


def _assert_error(reply: Reply, status: int) -> dict[str, Any]:
    """Assert that `reply` is a JSON error response with `status`, and return its body."""
    assert reply.status == status, f"expected {status}: {reply}"
    assert reply.headers.get("content-type") == "application/json; charset=utf-8", reply
    body = reply.json
    assert isinstance(body, dict), reply
    assert isinstance(body.get("error"), str), reply
    assert body["error"], reply
    return body


def _valid_body(target: Target, **changes: Any) -> dict[str, Any]:
    """Return the body of the service's example POST request, with `changes` applied."""
    return {**target.service.post_body, **changes}


async def invalid_json_is_400(target: Target) -> None:
    """Check that a body that is not valid JSON is rejected with "Invalid JSON"."""
    valid_json = json.dumps(_valid_body(target)).encode()
    field = target.service.string_fields[0].encode()
    for text in (
        *(b"", b"{", b"not json", b"\xff\xfe\x00", b"{'a':1}", b'{"a":1,}'),
        *(valid_json + b"}", valid_json[:-1], valid_json + valid_json),
        # These bodies are also invalid against the schema, but the syntax error must be reported
        # first.
        *(b'{"%s":1' % UNKNOWN_FIELD.encode(), b'{"%s":5,' % field),
    ):
        body = _assert_error(await target.post(text), 400)
        assert body["error"] == "Invalid JSON", (text, body)


async def non_object_body_is_400(target: Target) -> None:
    """Check that a JSON body that is not an object is rejected."""
    for text in (b"[]", b'"text"', b"1", b"null", b"true"):
        _assert_error(await target.post(text), 400)


async def missing_field_is_400(target: Target) -> None:
    """Check that the error for a missing field names the field."""
    for name in target.service.required_fields:
        body = _valid_body(target)
        del body[name]
        reply = await target.post(json.dumps(body).encode())
        _assert_error(reply, 400)
        assert name in reply.text, f"the response does not mention {name!r}: {reply}"


async def unknown_field_is_400(target: Target) -> None:
    """Check that the error for an unknown field names the field."""
    reply = await target.post(json.dumps(_valid_body(target, **{UNKNOWN_FIELD: 1})).encode())
    _assert_error(reply, 400)
    assert UNKNOWN_FIELD in reply.text, reply


async def wrong_field_type_is_400(target: Target) -> None:
    """Check that the error for a value of the wrong type names the field."""
    non_strings: tuple[Any, ...] = (12345, None, True, [], {}, ["x"])
    for name in target.service.string_fields:
        for value in non_strings:
            reply = await target.post(json.dumps(_valid_body(target, **{name: value})).encode())
            _assert_error(reply, 400)
            assert name in reply.text, f"the response does not mention {name!r}: {reply}"


async def name_over_256_bytes_is_400(target: Target) -> None:
    """Check that the length limit for names counts bytes, not characters."""
    for name in target.service.string_fields[:1]:
        for value in ("x" * 257, "é" * 129):
            reply = await target.post(json.dumps(_valid_body(target, **{name: value})).encode())
            _assert_error(reply, 400)
            assert name in reply.text, reply


async def content_type_is_ignored(target: Target) -> None:
    """Check that the body is parsed as JSON regardless of its Content-Type."""
    body = json.dumps(_valid_body(target)).encode()
    for content_type in ("application/x-www-form-urlencoded", "text/plain", "application/xml", ""):
        reply = await target.post(body, {"Content-Type": content_type})
        assert 200 <= reply.status < 300, f"Content-Type {content_type!r}: {reply}"


async def deep_nesting_nan_and_huge_numbers_are_400(target: Target) -> None:
    """Check that deeply nested values and invalid or oversized numbers are rejected."""
    field = target.service.required_fields[-1].encode()
    for text in (
        b"[" * NESTING_DEPTH,
        b"[" * NESTING_DEPTH + b"]" * NESTING_DEPTH,
        b'{"a":' * NESTING_DEPTH,
        b'{"%s":' % field + b"[" * NESTING_DEPTH + b"]" * NESTING_DEPTH + b"}",
    ):
        _assert_error(await target.post(text), 400)
    for value in (b"NaN", b"Infinity", b"-Infinity", b"1" * 400, b"-" + b"9" * 400, b"0x10", b"01"):
        other_fields = {
            name: value for name, value in _valid_body(target).items() if name.encode() != field
        }
        text = json.dumps(other_fields).encode()[:-1]
        text += (b"," if other_fields else b"") + b'"%s":%s}' % (field, value)
        _assert_error(await target.post(text), 400)


async def unusual_text_is_never_500(target: Target) -> None:
    """Check that unusual characters in a field or a path cause no server error."""
    field = target.service.string_fields[0]
    for value in ("\ud800", "\x00", "a\r\nb", "../..", "\u202e", "", " ", "💥" * 10):
        reply = await target.post(json.dumps(_valid_body(target, **{field: value})).encode())
        assert reply.status < 500, f"{field}={value!r}: {reply}"
    for path in ("/%ff", "/%00", "/..%2f..", "/%", "/status?a=%ff&b=%", "/?" + "a" * 4000):
        reply = await target.request("GET", path)
        assert reply.status < 500, f"{path}: {reply}"


async def duplicate_query_keys_are_400(target: Target) -> None:
    """Check that a repeated query parameter is rejected."""
    for path in ("/status?a=1&a=2", "/metrics?format=json&format=prometheus"):
        _assert_error(await target.request("GET", path), 400)


async def oversized_body_is_413(target: Target) -> None:
    """Check that the body size limit applies with Content-Length and with chunked encoding."""
    body = json.dumps(_valid_body(target)).encode()[:-1]
    body += b" " * (target.service.max_body_bytes + 1 - len(body)) + b"}"
    _assert_error(await target.post(body), 413)
    chunked = b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body)
    headers = {"Transfer-Encoding": "chunked", "Content-Type": "application/json"}
    async with target.client() as client:
        path = target.service.post_path
        all_headers = {**target.service.headers, "Host": "127.0.0.1", **headers}
        head = f"POST {path} HTTP/1.1\r\n" + "".join(
            f"{name}: {value}\r\n" for name, value in all_headers.items()
        )
        outcome = await client.raw(head.encode() + b"\r\n" + chunked, timeout_s=20.0)
    assert isinstance(outcome, Reply), outcome
    _assert_error(outcome, 413)


async def compressed_body_is_limited(target: Target) -> None:
    """Check that a gzip bomb and an invalid gzip body are rejected."""
    bomb = gzip.compress(b" " * (16 * target.service.max_body_bytes))
    reply = await target.post(bomb, {"Content-Encoding": "gzip"})
    assert reply.status in (400, 413, 415), reply
    reply = await target.post(b"no gzip at all", {"Content-Encoding": "gzip"})
    assert reply.status in (400, 415), reply


async def http_1_0_and_pipelining_work(target: Target) -> None:
    """Check HTTP/1.0 without keep-alive, pipelined requests and an unknown Expect header."""
    headers = {"Host": "127.0.0.1", **target.service.headers}
    head = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    async with target.client() as client:
        http_1_0_reply = await client.raw(f"GET /status HTTP/1.0\r\n{head}\r\n".encode())
        assert isinstance(http_1_0_reply, Reply), http_1_0_reply
        assert http_1_0_reply.status == 200, http_1_0_reply
        request = f"GET /healthz HTTP/1.1\r\n{head}\r\n"
        pipelined_reply = await client.raw((request + request).encode())
        assert isinstance(pipelined_reply, Reply), pipelined_reply
        assert pipelined_reply.status == 200, pipelined_reply
    reply = await target.request("GET", "/status", headers={"Expect": "the-unexpected"})
    assert reply.status in (200, 417), reply


async def unknown_path_is_404(target: Target) -> None:
    """Check that an unknown path returns a JSON 404 for every method."""
    for method in ("GET", "POST", "DELETE"):
        _assert_error(await target.request(method, "/no/such/path", body=b"{}"), 404)


async def wrong_method_is_405(target: Target) -> None:
    """Check that an unsupported method returns 405 with an Allow header."""
    reply = await target.request("DELETE", target.service.post_path)
    _assert_error(reply, 405)
    assert "POST" in reply.headers.get("allow", ""), reply
    reply = await target.request("POST", "/status", body=b"{}")
    _assert_error(reply, 405)
    assert "GET" in reply.headers.get("allow", ""), reply


async def cross_origin_write_is_403(target: Target) -> None:
    """Check that a write is accepted only from the origin that served the page."""
    body = json.dumps(_valid_body(target)).encode()
    port = target.origin.rpartition(":")[2]
    for origin in (
        "http://evil.example",
        "null",
        f"http://evil.example:{port}",
        "http://127.0.0.1:1",
    ):
        _assert_error(await target.post(body, {"Origin": origin}), 403)
    # With DNS rebinding, an attacker's page can make the Host header match its name.
    for host in ("evil.example", f"evil.example:{port}", "null"):
        origin = host if host == "null" else f"http://{host}"
        reply = await target.post(body, {"Origin": origin, "Host": host, "X-Forwarded-Host": host})
        _assert_error(reply, 403)
    # The writer is the node that currently accepts writes. It must accept its own origin.
    while True:
        writer = target.writer
        same_origin_reply = await target.post(body, {"Origin": target.origin})
        # If the writer changed, the request went to a node with another origin. Repeat it then.
        if target.writer == writer:
            break
    assert 200 <= same_origin_reply.status < 300, same_origin_reply


async def development_node_serves_only_local_programs(target: Target) -> None:
    """Check that proxies, rebound names and other sites get 403, except for links to the pages."""
    path, body = target.service.post[0], json.dumps(_valid_body(target)).encode()
    for headers in (
        {"Host": "blog.test"},
        {"X-Forwarded-For": "192.0.2.1"},
        {"Forwarded": "for=192.0.2.1"},
        {"Sec-Fetch-Site": "cross-site"},
        {"Sec-Fetch-Site": "same-site"},
    ):
        for extra in ({}, {"Cookie": "a"}):  # A cookie sends a request to aiohttp.
            _assert_error(
                await target.request("POST", path, body=body, headers=headers | extra), 403
            )
            for read in ("/status", "/readyz", "/missing"):
                _assert_error(await target.request("GET", read, headers=headers | extra), 403)
        for page in ("/", "/docs"):
            reply = await target.request("GET", page, headers=headers)
            assert reply.status == (200 if "Sec-Fetch-Site" in headers else 403), reply


async def missing_token_is_401(target: Target) -> None:
    """Check that all but the public paths require a token, if the service uses tokens."""
    if not target.service.headers:
        return
    path, body = target.service.post
    payload = json.dumps(body).encode()
    for method, request_path, data in (
        ("POST", path, payload),
        ("GET", target.service.get, None),
        ("GET", "/metrics", None),
        ("GET", "/status", None),
        ("GET", "/events", None),
    ):
        reply = await target.request(method, request_path, body=data, authorized=False)
        _assert_error(reply, 401)
        assert "bearer" in reply.headers.get("www-authenticate", "").lower(), reply
    for request_path in target.service.public:
        reply = await target.request("GET", request_path, authorized=False)
        assert reply.status == 200, reply


MALFORMED_REQUESTS: Final = (
    b"\r\n\r\n",
    b"\x00\x01\x02\x03\r\n\r\n",
    b"GET\r\n\r\n",
    b"GET / HTTP/9.9\r\n\r\n",
    b"GET / HTTP/1.1\r\nNo colon here\r\n\r\n",
    b"GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\nBad\x00Name: x\r\n\r\n",
    b"GET /\xff\xfe HTTP/1.1\r\nHost: localhost\r\n\r\n",
    b"GET / HTTP/1.1\r\nHost: localhost\r\nX: " + b"a" * 100_000 + b"\r\n\r\n",
    b"GET /" + b"a" * 100_000 + b" HTTP/1.1\r\nHost: localhost\r\n\r\n",
    b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: -5\r\n\r\n",
    b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\nContent-Length: 6\r\n\r\nhello",
    b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 3\r\n"
    b"Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    b"POST / HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\nZZ\r\nhello\r\n",
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + b"\x00" * 64,
    b"POST /x HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000\r\n\r\n{",
)


async def malformed_http_does_not_crash_node(target: Target) -> None:
    """Check that malformed HTTP gets a JSON error or no response, and the node survives."""
    for data in MALFORMED_REQUESTS:
        async with target.client() as client:
            outcome = await client.raw(data, timeout_s=0.5)
        if isinstance(outcome, Reply):
            assert outcome.status < 500 or outcome.status in (501, 505), (data[:60], outcome)
            if outcome.status >= 400 and outcome.body:
                content_type = outcome.headers.get("content-type", "")
                assert "json" in content_type, f"the error for {data[:60]!r} is not JSON: {outcome}"
        assert target.cluster.nodes[target.writer].running, f"the node crashed on {data[:60]!r}"
    health = await target.request("GET", "/healthz")
    assert health.status == 200, health


CHECKS: Final = (
    invalid_json_is_400,
    non_object_body_is_400,
    missing_field_is_400,
    unknown_field_is_400,
    wrong_field_type_is_400,
    name_over_256_bytes_is_400,
    content_type_is_ignored,
    deep_nesting_nan_and_huge_numbers_are_400,
    unusual_text_is_never_500,
    duplicate_query_keys_are_400,
    oversized_body_is_413,
    compressed_body_is_limited,
    http_1_0_and_pipelining_work,
    unknown_path_is_404,
    wrong_method_is_405,
    cross_origin_write_is_403,
    development_node_serves_only_local_programs,
    missing_token_is_401,
    malformed_http_does_not_crash_node,
)
