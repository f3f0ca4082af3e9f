"""The playground's HTTP server.

`GET /` returns the page. `POST /play/NAME` plays a list of steps, and returns the effects of the
last one. `POST /prepare/NAME` only plays them, so that the next request finds their session.
"""

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated, Final

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from testkit.playground.protocol import PLAYGROUNDS, load_protocol
from testkit.playground.session import MAX_STEPS, SessionCache, StepError, new_story
from testkit.vendor.listeners import start_accepting
from testkit.visualize import page

HOST: Final = "127.0.0.1"
MAX_BODY_BYTES: Final = 100 * MAX_STEPS
_ASSETS: Final = (
    "controls.html",
    "controls.css",
    "storage.js",
    "runs.js",
    "map.js",
    "buttons.js",
    "tasks.js",
    "player.js",
    "history.js",
    "controls.js",
)
_PAGE_HEADERS: Final = {"Cache-Control": "no-store", "X-Frame-Options": "DENY"}
_steps_decoder = msgspec.json.Decoder(
    Annotated[list[list[str | int]], msgspec.Meta(max_length=MAX_STEPS)]
)


@web.middleware
async def _reject_other_sites(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Reject requests from the pages of other sites, including those that use DNS rebinding."""
    host = request.headers.get("Host", "")
    if host.partition(":")[0] not in (HOST, "localhost"):
        raise web.HTTPForbidden(text=f"Open the playground at {HOST} or localhost.")
    if request.headers.get("Origin") not in (None, f"http://{host}"):
        raise web.HTTPForbidden(text="Only the playground's own page may send requests.")
    return await handler(request)


def _render_page() -> str:
    protocols = {}
    for name in PLAYGROUNDS:
        protocol = load_protocol(name)
        protocols[name] = {
            "title": protocol.title,
            "tasks": protocol.tasks,
            "has_network": protocol.network is not None,
            "can_play": protocol.can_play,
            "story": new_story(name),
        }
    return page.assemble(protocols, [Path(__file__).with_name(name) for name in _ASSETS])


def _create_app() -> web.Application:
    html, sessions = _render_page(), SessionCache()

    async def show_page(request: web.Request) -> web.Response:
        return web.Response(text=html, content_type="text/html", headers=_PAGE_HEADERS)

    async def play(request: web.Request) -> web.Response:
        try:
            steps = _steps_decoder.decode(await request.read())
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise web.HTTPBadRequest(text=f"The body must be a list of steps: {error}") from error
        name = request.match_info["name"]
        try:
            if request.match_info["action"] == "prepare":
                sessions.prepare(name, steps)
                return web.Response(status=204)
            update = sessions.play(name, steps)
        except StepError as error:
            raise web.HTTPBadRequest(text=str(error)) from error
        return web.Response(body=msgspec.json.encode(update), content_type="application/json")

    app = web.Application(middlewares=[_reject_other_sites], client_max_size=MAX_BODY_BYTES)
    app.router.add_get("/", show_page)
    app.router.add_post(f"/{{action:play|prepare}}/{{name:{'|'.join(PLAYGROUNDS)}}}", play)
    return app


@asynccontextmanager
async def serve(port: int) -> AsyncIterator[str]:
    """Serve the playground on loopback, and yield its URL. Port 0 selects a free port.

    Raises:
        OSError: The port is not available.
    """
    with socket.create_server((HOST, port)) as listener:
        runner = web.AppRunner(_create_app(), shutdown_timeout=1)
        await runner.setup()
        assert runner.server is not None
        stop_accepting = await start_accepting(listener, runner.server)
        try:
            yield f"http://{HOST}:{listener.getsockname()[1]}/"
        finally:
            stop_accepting()
            await runner.cleanup()
