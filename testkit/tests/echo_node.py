"""A minimal HTTP server that stands in for a service node in testkit's own tests."""

import argparse
import asyncio
import signal
import sys
from pathlib import Path

from aiohttp import ClientSession, ClientTimeout, web


async def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--addr", required=True)
    parser.add_argument("--peers", default="")
    parser.add_argument("--data_dir", type=Path, required=True)
    args = parser.parse_args()
    args.data_dir.mkdir(parents=True, exist_ok=True)
    counter_file = args.data_dir / "counter"
    session = ClientSession()

    async def ready(_: web.Request) -> web.Response:
        return web.json_response({"ready": True})

    async def increment(_: web.Request) -> web.Response:
        value = int(counter_file.read_text()) + 1 if counter_file.exists() else 1
        counter_file.write_text(str(value))
        return web.json_response({"value": value})

    async def probe_peer(request: web.Request) -> web.Response:
        url = f"http://{request.query['peer']}/readyz"
        timeout = ClientTimeout(total=float(request.query.get("timeout_ms", "8000")) / 1000)
        try:
            async with session.get(url, timeout=timeout) as response:
                return web.json_response({"reached": response.status == 200})
        except (OSError, TimeoutError) as error:
            return web.json_response({"reached": False, "reason": type(error).__name__})

    async def echo(request: web.Request) -> web.Response:
        return web.Response(body=await request.read(), headers={"X-Kind": request.method})

    async def respond_slowly(_: web.Request) -> web.Response:
        await asyncio.sleep(30)
        return web.Response()

    async def stream(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        response.enable_chunked_encoding()
        await response.prepare(request)
        for chunk in (b"one ", b"two ", b"three"):
            await response.write(chunk)
        return response

    app = web.Application()
    app.router.add_get("/readyz", ready)
    app.router.add_post("/increment", increment)
    app.router.add_get("/probe", probe_peer)
    app.router.add_route("*", "/echo", echo)
    app.router.add_get("/slow", respond_slowly)
    app.router.add_get("/stream", stream)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    host, _, port = args.addr.rpartition(":")
    await web.TCPSite(runner, host, int(port)).start()
    print(f"serving on {args.addr}", file=sys.stderr, flush=True)
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        if sys.platform == "win32":
            signal.signal(signal_number, lambda *_: loop.call_soon_threadsafe(stop.set))
        else:  # A plain handler does not run if the signal arrives just before the loop blocks.
            loop.add_signal_handler(signal_number, stop.set)
    await stop.wait()
    await session.close()
    await runner.cleanup()


if __name__ == "__main__":
    asyncio.run(main())
