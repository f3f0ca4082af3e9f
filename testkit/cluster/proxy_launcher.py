"""Run a Python program with its outgoing connections redirected through proxies.

Usage: `python proxy_launcher.py ROUTES main.py
[ARGUMENT...]`. ROUTES is a comma-separated list of `DESTINATION=PROXY` pairs, where both sides have the form `host:port`.

The program needs no changes. Redirection also covers addresses that a node discovers at run time,
such as that of a node that joins the ring. Only connections opened through aiohttp or
`loop.create_connection()` are redirected.

This file runs as a script and must not import testkit.
"""

from __future__ import annotations

import asyncio
import os
import runpy
import sys
from collections.abc import Callable
from typing import Any

import aiohappyeyeballs


def routes(text: str) -> dict[tuple[str, int], tuple[str, int]]:
    """Parse the ROUTES argument into a mapping from destination to proxy address."""
    found = {}
    for each in text.split(","):
        dialled, _, through = each.partition("=")
        found[_address(dialled)] = _address(through)
    return found


def _address(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    return host, int(port)


def reroute(table: dict[tuple[str, int], tuple[str, int]]) -> None:
    """Patch asyncio, uvloop and aiohappyeyeballs to redirect all future connections."""
    start = aiohappyeyeballs.start_connection

    async def start_connection(addr_infos: Any, **options: Any) -> Any:
        moved = [
            (*info[:4], (*table.get(info[4][:2], info[4][:2]), *info[4][2:])) for info in addr_infos
        ]
        return await start(moved, **options)

    aiohappyeyeballs.start_connection = start_connection
    loops: list[Any] = [asyncio.BaseEventLoop]
    try:
        import uvloop
    except ImportError:
        pass  # uvloop is not available on Windows.
    else:
        loops.append(uvloop.Loop)
    for loop in loops:
        loop.create_connection = _connecting(loop.create_connection, table)


def _connecting(
    create: Callable[..., Any], table: dict[tuple[str, int], tuple[str, int]]
) -> Callable[..., Any]:
    async def create_connection(
        loop: Any, factory: Any, host: Any = None, port: Any = None, **options: Any
    ) -> Any:
        host, port = table.get((host, port), (host, port))
        return await create(loop, factory, host, port, **options)

    return create_connection


if __name__ == "__main__":
    reroute(routes(sys.argv[1]))
    program = sys.argv[2]
    sys.argv = sys.argv[2:]
    sys.path[0] = os.path.dirname(os.path.abspath(program))
    runpy.run_path(program, run_name="__main__")
