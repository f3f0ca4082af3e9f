"""Compare the CPU time per request of the lock client's HTTP pool with aiohttp's ClientSession.

    python distributed-lock-py/bench/pool_cost.py

A child process on loopback returns a constant JSON response. The benchmark alternates between the
two clients and reports the median CPU time that the client process uses per request. Both clients
apply a timeout and decode the response. They run on asyncio's default event loop, as they do in
most applications.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import socket
import statistics
import time
from collections.abc import Awaitable, Callable

import aiohttp
import import_paths  # noqa: F401
import msgspec
from aiohttp import web

from lock_manager.client.pool import ConnectionPool

REQUEST_BODY = b'{"resource_id":"orders","client_id":"worker-1","lock_type":"exclusive"}'
RESPONSE_BODY = b'{"success":true,"message":"Lock acquired","fencing_token":12345}'
TIMEOUT_S = 10
CONCURRENCY_LEVELS = (1, 32)


def _serve(listener: socket.socket) -> None:
    async def acquire(request: web.Request) -> web.Response:
        await request.read()
        return web.Response(body=RESPONSE_BODY, content_type="application/json")

    app = web.Application()
    app.router.add_post("/acquire", acquire)
    web.run_app(app, sock=listener, access_log=None, print=None)


async def _measure_us(
    send: Callable[[], Awaitable[None]], concurrency: int, requests: int
) -> float:
    """Return this process's CPU time per request, in microseconds."""
    per_task = max(1, requests // concurrency)

    async def send_all() -> None:
        for _ in range(per_task):
            await send()

    start_s = time.process_time()
    await asyncio.gather(*(send_all() for _ in range(concurrency)))
    return (time.process_time() - start_s) / (per_task * concurrency) * 1e6


async def _compare(url: str, rounds: int, requests: int) -> None:
    pool = ConnectionPool(url, time.monotonic, None, None)
    session = aiohttp.ClientSession(
        url,
        headers={"Content-Type": "application/json"},
        timeout=aiohttp.ClientTimeout(total=TIMEOUT_S),
        cookie_jar=aiohttp.DummyCookieJar(),
    )

    async def send_with_pool() -> None:
        exchange = await pool.send("POST", "/acquire", REQUEST_BODY)
        response = await exchange.wait_for_response(TIMEOUT_S)
        assert response is not None
        assert response.body["success"]

    async def send_with_aiohttp() -> None:
        async with session.post("/acquire", data=REQUEST_BODY) as response:
            assert msgspec.json.decode(await response.read())["success"]

    print("| In flight | Pool (µs) | aiohttp (µs) | Difference |")
    print("| ---: | ---: | ---: | ---: |")
    async with session:
        for concurrency in CONCURRENCY_LEVELS:
            pool_samples, aiohttp_samples = [], []
            for _ in range(rounds):
                pool_samples.append(await _measure_us(send_with_pool, concurrency, requests))
                aiohttp_samples.append(await _measure_us(send_with_aiohttp, concurrency, requests))
            ours, theirs = statistics.median(pool_samples), statistics.median(aiohttp_samples)
            print(f"| {concurrency} | {ours:.1f} | {theirs:.1f} | {ours / theirs - 1:+.0%} |")
    pool.close()


def main() -> None:
    """Run the benchmark and print a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=9, help="Rounds per workload. Default: 9.")
    parser.add_argument(
        "--requests", type=int, default=1000, help="Requests per round. Default: 1000."
    )
    args = parser.parse_args()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = multiprocessing.get_context("spawn").Process(target=_serve, args=(listener,))
        server.start()
        try:
            url = f"http://127.0.0.1:{listener.getsockname()[1]}"
            asyncio.run(_compare(url, args.rounds, args.requests))
        finally:
            server.terminate()
            server.join()


if __name__ == "__main__":
    main()
