"""Tests of certificate checks, retries and token secrecy, against a scripted server."""

import asyncio
import datetime
import hashlib
import json
import logging
import math
import pickle
import shutil
import ssl
from decimal import Decimal
from pathlib import Path

import pytest
from aiohttp import web

from secure_store import blocking
from secure_store.client import (
    Conflict,
    Forbidden,
    InvalidArgument,
    NotFound,
    Refused,
    SecureClient,
    SecureError,
    Unauthenticated,
    Unavailable,
    Untrusted,
    WrongService,
)
from secure_store.client.trust import Trust
from secure_store.transport.tls import make_certificate

TRUST_NOTHING = Trust(pin=["00" * 32])


class ScriptedNode:
    """An HTTPS server that sends scripted responses and records the requests.

    An exception in `responses` makes the server abort the connection instead of responding.
    """

    def __init__(self, directory: Path, name: str) -> None:
        self.cert = directory / f"{name}.crt"
        self._key = directory / f"{name}.key"
        if not self.cert.exists():
            make_certificate(self.cert, self._key, ())
        self.requests: list[tuple[str, str, dict[str, str]]] = []
        self.bodies: list[bytes] = []
        self.resumed_sessions: list[bool] = []
        self.responses: list[web.Response | Exception] = []

    async def __aenter__(self) -> ScriptedNode:
        async def handle(request: web.BaseRequest) -> web.StreamResponse:
            if request.path == "/healthz":  # The client probes a node after a failure.
                return json_response(200)
            ssl_object = request.get_extra_info("ssl_object")
            self.resumed_sessions.append(ssl_object.session_reused)
            self.requests.append((request.method, request.path_qs, dict(request.headers)))
            self.bodies.append(await request.read())
            response = self.responses.pop(0)
            if isinstance(response, Exception):
                assert request.transport is not None
                request.transport.abort()
            return response if isinstance(response, web.Response) else web.Response()

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.cert, self._key)
        self._runner = web.ServerRunner(web.Server(handle))
        await self._runner.setup()
        site = web.TCPSite(self._runner, "127.0.0.1", 0, ssl_context=context)
        await site.start()
        self.url = f"https://127.0.0.1:{self._runner.addresses[0][1]}"
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._runner.cleanup()

    @property
    def trust(self) -> Trust:
        return Trust(cert=[self.cert])


def json_response(status: int, body: str = "{}", **headers: str) -> web.Response:
    return web.Response(
        status=status,
        text=body,
        content_type="application/json",
        headers={"Server": "secure-store"}
        | {name.replace("_", "-"): value for name, value in headers.items()},
    )


SET_RESPONSE = '{"status":"ok","key":"k","value":1}'


async def test_write_is_retried_with_same_idempotency_key(tmp_path: Path) -> None:
    async with ScriptedNode(tmp_path, "a") as node:
        node.responses = [
            ConnectionResetError(),
            json_response(503, '{"error":"x","definite":false}'),
            json_response(200, SET_RESPONSE, ETag='"7"', X_Replication="degraded"),
        ]
        async with SecureClient([node.url], "t", trust=node.trust) as client:
            written = await client.set("k", 1)
        assert (written.version, written.degraded) == (7, True)
        keys = {headers["Idempotency-Key"] for _, _, headers in node.requests}
        assert (len(node.requests), len(keys)) == (3, 1)


async def test_create_token_is_not_retried_after_unknown_outcome(tmp_path: Path) -> None:
    async with ScriptedNode(tmp_path, "a") as node:
        async with SecureClient([node.url], "t", trust=node.trust) as client:
            node.responses = [ConnectionResetError()]
            with pytest.raises(Unavailable) as error_info:
                await client.create_token(["user"])
            assert not error_info.value.definite
            assert len(node.requests) == 1
            node.responses = [
                json_response(503, '{"error":"x","definite":true}'),
                json_response(200, '{"token":"s3cret","accessor":"a"}'),
            ]
            created = await client.create_token(["user"])
        assert created.token == "s3cret"
        assert "s3cret" not in repr(created)


async def test_client_follows_and_remembers_primary(tmp_path: Path) -> None:
    async with ScriptedNode(tmp_path, "a") as first, ScriptedNode(tmp_path, "a") as second:
        first.responses = [
            json_response(421, f'{{"error":"Not the primary","primary":"{second.url}"}}')
        ]
        second.responses = [json_response(200, SET_RESPONSE), json_response(200, SET_RESPONSE)]
        async with SecureClient([first.url], "t", trust=first.trust) as client:
            await client.set("k", 1)
            await client.set("k", 1)
            assert client.primary == second.url
        assert (len(first.requests), len(second.requests)) == (1, 2)


async def test_redirect_to_untrusted_node_sends_no_token(tmp_path: Path) -> None:
    async with ScriptedNode(tmp_path, "a") as first, ScriptedNode(tmp_path, "foreign") as impostor:
        for redirect_url in (impostor.url, "http://127.0.0.1:1", "nonsense"):
            first.responses = [
                json_response(421, f'{{"error":"Not the primary","primary":"{redirect_url}"}}'),
                json_response(200, SET_RESPONSE),
            ]
            async with SecureClient([first.url], "t", trust=first.trust) as client:
                await client.set("k", 1)  # The client returns to the URL that it was given.
        assert impostor.requests == []


async def test_retry_after_of_rate_limit_is_honored(tmp_path: Path) -> None:
    async with ScriptedNode(tmp_path, "a") as node:
        loop = asyncio.get_running_loop()
        node.responses = [
            json_response(429, Retry_After="1"),
            json_response(200, '{"key":"k","value":1}'),
        ]
        async with SecureClient([node.url], "t", trust=node.trust) as client:
            started_at = loop.time()
            await client.get("k")
            assert loop.time() - started_at >= 1.0
        node.responses = [json_response(429, '{"error":"strict"}', Retry_After="60")]
        async with SecureClient([node.url], "t", trust=node.trust, timeout=1) as client:
            with pytest.raises(Unavailable, match="strict") as error_info:
                await client.set("k", 1)
            assert error_info.value.definite


async def test_rejections_raise_typed_errors_without_retry(tmp_path: Path) -> None:
    error_classes = {
        401: Unauthenticated,
        403: Forbidden,
        404: NotFound,
        409: Conflict,
        422: Refused,
        400: Refused,
        413: Refused,
        507: Refused,
    }
    async with ScriptedNode(tmp_path, "a") as node:
        async with SecureClient([node.url], "t", trust=node.trust) as client:
            for status, error_class in error_classes.items():
                node.responses = [json_response(status, '{"error":"why","current_version":3}')]
                with pytest.raises(error_class, match="why") as rejected:
                    await client.set("k", 1)
                assert rejected.value.status == status
                if isinstance(rejected.value, Conflict):
                    assert rejected.value.current_version == 3
        assert len(node.requests) == len(error_classes)


async def test_token_is_absent_from_logs_errors_and_repr(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    async with ScriptedNode(tmp_path, "a") as node:
        node.responses = [json_response(401, '{"error":"no"}'), ConnectionResetError()]
        async with SecureClient([node.url], "s3cret", trust=node.trust, timeout=0.2) as client:
            text = repr(client)
            for call in (client.get("k"), client.create_token(["user"])):
                with pytest.raises(SecureError) as error:
                    await call
                text += repr(error.value) + str(error.value)
        assert "s3cret" not in text + caplog.text
        assert all("s3cret" not in path for _, path, _ in node.requests)


async def test_trust_by_certificate_fingerprint_or_ca(tmp_path: Path) -> None:
    async with ScriptedNode(tmp_path, "a") as node, ScriptedNode(tmp_path, "b") as other_node:
        der = ssl.PEM_cert_to_DER_cert(node.cert.read_text())
        pin = hashlib.sha256(der).hexdigest()
        colon_separated_pin = ":".join(pin[i : i + 2] for i in range(0, 64, 2)).upper()
        bundle = tmp_path / "both.crt"  # Two certificates, as during a renewal.
        bundle.write_text(other_node.cert.read_text() + node.cert.read_text())
        for trust in (
            Trust(cert=[other_node.cert, node.cert]),
            Trust(pin=[pin]),
            Trust(pin=[colon_separated_pin]),
            Trust(cert=[bundle]),
            Trust(cert=str(node.cert)),
            Trust(pin=pin),
            Trust(pin=["sha256:" + pin]),
            Trust(ca=node.cert),
        ):
            node.responses = [json_response(200, '{"key":"k","value":1}')]
            async with SecureClient([node.url], "t", trust=trust) as client:
                assert (await client.get("k")).value == 1
        for trust in (
            Trust(cert=[other_node.cert]),
            Trust(pin=["00" * 32]),
            Trust(ca=other_node.cert),
            Trust(),
        ):
            async with SecureClient([node.url], "t", trust=trust) as client:
                with pytest.raises(Untrusted):
                    await client.get("k")
        (tmp_path / "not.pem").write_text("nonsense")
        for invalid_arguments in (
            {"cert": [tmp_path / "not.pem"]},
            {"cert": [tmp_path / "none"]},
            {"pin": ["12"]},
            {"ca": tmp_path / "not.pem"},
            {"ca": node.cert, "pin": [pin]},
        ):
            with pytest.raises(InvalidArgument):
                Trust(**invalid_arguments)


@pytest.mark.skipif(shutil.which("openssl") is None, reason="requires openssl")
async def test_default_openssl_certificates_are_accepted(tmp_path: Path) -> None:
    """Cover a private CA without keyUsage, and a leaf certificate used as its own CA."""
    san = "subjectAltName=IP:127.0.0.1"
    files = "-keyout {0}.key -out {0}.crt"
    self_signed = f"req -x509 -newkey rsa:2048 -nodes -subj /CN=x {files}"
    commands = [
        self_signed.format("ca"),
        f"req -newkey rsa:2048 -nodes -subj /CN=y -addext {san} -keyout n.key -out n.csr",
        "x509 -req -in n.csr -CA ca.crt -CAkey ca.key -copy_extensions copy -out n.crt",
        f"{self_signed.format('leaf')} -addext {san} -addext basicConstraints=critical,CA:FALSE",
    ]
    for command in commands:
        process = await asyncio.create_subprocess_exec(
            "openssl", *command.split(), cwd=tmp_path, stderr=asyncio.subprocess.DEVNULL
        )
        assert await process.wait() == 0, command
    for name, authority in (("n", "ca"), ("leaf", "leaf")):
        async with ScriptedNode(tmp_path, name) as node:
            node.responses = [json_response(200, '{"key":"k","value":1}')]
            trust = Trust(ca=tmp_path / f"{authority}.crt")
            async with SecureClient([node.url], "t", trust=trust) as client:
                assert (await client.get("k")).value == 1


async def test_new_connection_resumes_tls_session(tmp_path: Path) -> None:
    async with ScriptedNode(tmp_path, "a") as node:
        async with SecureClient([node.url], "t", trust=node.trust) as client:
            for _ in range(3):
                node.responses = [json_response(200, '{"key":"k","value":1}', Connection="close")]
                await client.get("k")
        assert node.resumed_sessions == [False, True, True]


def test_invalid_url_or_token_raises_value_error(tmp_path: Path) -> None:
    for urls, token in (
        ([], "t"),
        (["http://a:1"], "t"),
        (["https://a:1?query"], "t"),
        (["https://a:1"], ""),
        (["https://a:1"], "two\nlines"),
        ("https://:1", "t"),
        ("https://a:8ooo", "t"),
    ):
        with pytest.raises(ValueError, match=r"URL|https|token|Port"):
            SecureClient(urls, token, trust=TRUST_NOTHING)


async def test_non_json_argument_is_rejected_by_name(tmp_path: Path) -> None:
    async with (
        ScriptedNode(tmp_path, "a") as node,
        SecureClient(node.url, "t", trust=node.trust) as store,
    ):
        for value in (math.inf, [math.nan], b"x", {1}, {"a": datetime.date.min}, {1: 2}):
            with pytest.raises((TypeError, ValueError), match=r"^value"):
                await store.set("k", value)
            with pytest.raises((TypeError, ValueError), match=r"^ops\[0\]\.value"):
                await store.txn([{"op": "set", "key": "k", "value": value}])
        for name, call in (
            # Infinity would be encoded as null, and the value would never expire.
            ("ttl_ms", store.set("k", 1, ttl_ms=math.inf)),
            ("uses", store.create_token(["user"], uses=math.nan)),
            ("key", store.destroy(b"k")),
            ("key", store.get("k\udce9")),
        ):
            with pytest.raises((TypeError, ValueError), match=f"^{name}"):
                await call
        assert node.requests == []


async def test_unfinished_handshake_does_not_break_next_connection(tmp_path: Path) -> None:
    """Copying the session of an unfinished handshake fails with "i2d() failed"."""
    async with (
        ScriptedNode(tmp_path, "a") as node,
        SecureClient(node.url, "t", tls=node.trust) as store,
    ):
        stalled = store.context(node.url).wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO())
        with pytest.raises(ssl.SSLWantReadError):
            stalled.do_handshake()
        node.responses = [json_response(200, '{"key":"k","value":1}')]
        assert (await store.get("k")).value == 1


async def test_blocking_client_checks_pins_before_sending(tmp_path: Path) -> None:
    async with ScriptedNode(tmp_path, "a") as node:
        with pytest.raises(Untrusted):
            await asyncio.to_thread(
                blocking.SecureClient(node.url, "t", tls=TRUST_NOTHING).get, "k"
            )
        assert node.requests == []
        pin = hashlib.sha256(ssl.PEM_cert_to_DER_cert(node.cert.read_text())).hexdigest()
        node.responses = [json_response(200, '{"key":"k","value":1}')]
        with blocking.SecureClient(node.url, "t", tls=Trust(pin=pin)) as store:
            assert (await asyncio.to_thread(store.get, "k")).value == 1


async def test_arguments_default_to_environment(tmp_path: Path, monkeypatch) -> None:
    async with ScriptedNode(tmp_path, "a") as node:
        monkeypatch.setenv("SECURE_STORE_URL", node.url.removeprefix("https://"))
        monkeypatch.setenv("SECURE_STORE_TOKEN", "from-environment")
        monkeypatch.setenv("SECURE_STORE_CERT", str(node.cert))
        node.responses = [json_response(200, SET_RESPONSE)]
        async with SecureClient(timeout=datetime.timedelta(seconds=20)) as store:
            await store.set("k", 1, ttl=datetime.timedelta(minutes=1), idempotency_key="mine")
        ((_, _, headers),) = node.requests
        assert headers["Authorization"] == "Bearer from-environment"
        assert headers["Idempotency-Key"] == "mine"
        assert json.loads(node.bodies[0])["ttl_ms"] == 60_000


@pytest.mark.parametrize("server", ["lock_manager", "nginx"])
async def test_other_service_is_reported(tmp_path: Path, server: str) -> None:
    async with (
        ScriptedNode(tmp_path, "a") as node,
        SecureClient(node.url, "t", tls=node.cert) as store,
    ):
        node.responses = [json_response(200, '{"other":1}', Server=server)]
        with pytest.raises(WrongService, match=r"not (that of )?a secure-store node"):
            await store.get("k")


def test_errors_can_be_pickled() -> None:
    for error in (
        Conflict(409, {"error": "why", "current_version": 3}, definite=False),
        Unavailable("why", definite=False),
        Untrusted("why"),
    ):
        copy = pickle.loads(pickle.dumps(error))  # noqa: S301 - trusted data
        assert (type(copy), str(copy), vars(copy)) == (type(error), str(error), vars(error))


async def test_client_works_in_several_event_loops_and_is_reentrant(tmp_path: Path) -> None:
    async with ScriptedNode(tmp_path, "a") as node:
        node.responses = [json_response(200, '{"key":"k","value":1.10}') for _ in range(2)]
        client = SecureClient(node.url, "t", trust=node.trust)

        async def use_in_other_loop() -> object:
            async with client:
                return (await client.get("k", exact=True)).value

        async with client:
            assert await asyncio.to_thread(asyncio.run, use_in_other_loop()) == Decimal("1.10")
            async with client:
                pass
            assert (await client.get("k")).value == 1.1
        with pytest.raises(Unavailable, match="closed"):
            await client.get("k")
