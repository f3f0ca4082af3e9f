"""Tests for querying and forwarding to other nodes with the client's token."""

import json
from collections.abc import Callable
from functools import partialmethod

from nodekit.http.application import Api
from nodekit.http.request import Request
from nodekit.http.routes import Route
from nodekit.peers.forwarding import Forwarder
from nodekit.peers.proxy import PeerProxy
from nodekit.tests.support import Counters, send_raw, serving
from testkit.cluster import free_port


def peer_api(received: list[str]) -> Api:
    """Return an API that records the token, target and body of each request."""

    def respond_with(status: int) -> Callable[[Request], None]:
        def handler(request: Request) -> None:
            received.append(
                f"{request.headers.get('Authorization')} {request.target} {request.body.decode()}"
            )
            request.respond(b'{"id":"b"}', status)

        return handler

    return Api(
        "node",
        [
            Route("GET", "/status", respond_with(200), ""),
            Route("POST", "/do", respond_with(201), ""),
            Route("POST", "/elsewhere", respond_with(307), ""),
        ],
        Counters(),
    )


async def test_proxy_queries_and_forwards_with_client_token(monkeypatch) -> None:
    # Windows refuses a connection only after 2 s, which exceeds the default timeout of a query.
    monkeypatch.setattr(PeerProxy, "query_all", partialmethod(PeerProxy.query_all, timeout_s=30))
    received: list[str] = []
    unreachable_url = f"http://127.0.0.1:{free_port()}"
    async with serving(peer_api(received)) as (_, peer_port):
        peer_urls = {"b": f"http://127.0.0.1:{peer_port}", "c": unreachable_url}
        proxy, forwarder = PeerProxy(lambda: peer_urls), Forwarder()

        async def forward(request: Request) -> None:
            peer, path = request.path_params["peer"], request.path_params["path"]
            request.target = f"/{path}"
            await forwarder.forward(request, peer_urls[peer])

        routes = [
            proxy.route("a", "http://a", lambda: {"id": "a"}),
            Route("POST", "/{peer}/{path}", forward, ""),
        ]
        async with serving(Api("node", routes, Counters())) as (_, port):

            async def send(method_and_path: str) -> tuple[int, dict[str, object]]:
                headers = (
                    "Host: a\r\nAuthorization: Bearer x\r\nContent-Length: 2\r\nConnection: close"
                )
                raw_response = await send_raw(
                    port, f"{method_and_path} HTTP/1.1\r\n{headers}\r\n\r\n{{}}".encode()
                )
                return int(raw_response.split()[1]), json.loads(
                    raw_response.partition(b"\r\n\r\n")[2]
                )

            _, nodes = await send("GET /nodes")
            # Clients may match on the error string, so its wording must not change.
            assert nodes["nodes"] == [
                {"id": "a", "url": "http://a", "status": {"id": "a"}},
                {"id": "b", "url": peer_urls["b"], "status": {"id": "b"}},
                {"id": "c", "url": unreachable_url, "error": "nobody listens there"},
            ]
            assert await send("POST /b/do") == (201, {"id": "b"})
            assert received == ["Bearer x /status ", "Bearer x /do {}"]
            assert (await send("POST /b/elsewhere"))[0] == 503  # Redirects are not followed.
            status, error = await send("POST /c/do")
            assert (status, error["definite"]) == (503, True)  # The request was never sent.
        await proxy.close()
        await forwarder.close()


async def test_request_during_shutdown_gets_503() -> None:
    proxy = Forwarder()
    async with serving(peer_api([])) as (_, peer_port):

        async def forward(request: Request) -> None:
            await proxy.forward(request, f"http://127.0.0.1:{peer_port}")

        routes = [Route("GET", "/status", forward, "")]
        async with serving(Api("node", routes, Counters())) as (_, port):
            request = b"GET /status HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
            for status in (b"200", b"503"):
                assert (await send_raw(port, request)).split()[1] == status
                await proxy.close()
