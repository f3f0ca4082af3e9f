"""Tests for querying and forwarding to other nodes with the client's token."""

from __future__ import annotations

import json
from collections.abc import Callable

from nodekit.http.application import Api
from nodekit.http.request import Request
from nodekit.http.routes import Route
from nodekit.peers.proxy import PeerProxy
from nodekit.tests.support import Counts, ask, serving
from testkit.cluster import free_port


def other(heard: list[str]) -> Api:
    """Return an API that records the token, target and body of each request."""

    def tell(status: int) -> Callable[[Request], None]:
        def answer(call: Request) -> None:
            heard.append(f"{call.headers.get('Authorization')} {call.target} {call.body.decode()}")
            call.respond(b'{"id":"b"}', status)

        return answer

    return Api(
        "node",
        [
            Route("GET", "/status", tell(200), ""),
            Route("POST", "/do", tell(201), ""),
            Route("POST", "/elsewhere", tell(307), ""),
        ],
        Counts(),
    )


async def test_others_are_asked_for_whoever_asks() -> None:
    heard: list[str] = []
    away = f"http://127.0.0.1:{free_port()}"
    async with serving(other(heard)) as (_, there):
        found = {"b": f"http://127.0.0.1:{there}", "c": away}
        neighbours = PeerProxy(lambda: found)

        async def passed(call: Request) -> None:
            await neighbours.forward(
                call, found[call.path_params["to"]] + "/" + call.path_params["what"]
            )

        routes = [
            neighbours.route("a", "http://a", lambda: {"id": "a"}),
            Route("POST", "/{to}/{what}", passed, ""),
        ]
        async with serving(Api("node", routes, Counts())) as (_, port):

            async def answer(request: str) -> tuple[int, dict[str, object]]:
                fields = (
                    "Host: a\r\nAuthorization: Bearer x\r\nContent-Length: 2\r\nConnection: close"
                )
                raw = await ask(port, f"{request} HTTP/1.1\r\n{fields}\r\n\r\n{{}}".encode())
                return int(raw.split()[1]), json.loads(raw.partition(b"\r\n\r\n")[2])

            _, nodes = await answer("GET /nodes")
            assert nodes["nodes"] == [
                {"id": "a", "url": "http://a", "status": {"id": "a"}},
                {"id": "b", "url": found["b"], "status": {"id": "b"}},
                {"id": "c", "url": away, "error": "connection refused"},
            ]
            assert await answer("POST /b/do") == (201, {"id": "b"})
            assert heard == ["Bearer x /status ", "Bearer x /do {}"]
            assert (await answer("POST /b/elsewhere"))[0] == 503  # Redirects are not followed.
            status, refused = await answer("POST /c/do")
            assert (status, refused["definite"]) == (503, True)  # The request was never sent.
        await neighbours.close()
