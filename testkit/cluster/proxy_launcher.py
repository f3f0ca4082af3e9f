"""Run a Python program with its outgoing connections redirected through proxies.

Usage: `python proxy_launcher.py ROUTES main.py [ARGUMENT...]`

ROUTES is a comma-separated list of `DESTINATION=PROXY` pairs, where both sides have the form
`host:port`. A pair of the form `listen:ADDRESS=OTHER` makes the program listen on OTHER when it
binds ADDRESS, so that a proxy can receive the connections to the address that it advertises.

The program needs no changes. Redirection also covers addresses that a node discovers at run time,
such as that of a node that joins the ring. Only connections opened through aiohttp or
`loop.create_connection()` are redirected.

This file runs as a script and must not import testkit.
"""

import asyncio
import os
import runpy
import socket
import sys
from collections.abc import Callable
from typing import Any

import aiohappyeyeballs

LISTEN_PREFIX = "listen:"


def parse_routes(text: str, *, listen: bool = False) -> dict[tuple[str, int], tuple[str, int]]:
    """Return the routes for outgoing connections in ROUTES, or those for listening sockets."""
    routes = {}
    for route in text.split(","):
        if route.startswith(LISTEN_PREFIX) == listen:
            destination, _, proxy = route.removeprefix(LISTEN_PREFIX).partition("=")
            routes[_parse_address(destination)] = _parse_address(proxy)
    return routes


def _parse_address(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    return host, int(port)


def install_routes(route_table: dict[tuple[str, int], tuple[str, int]]) -> None:
    """Patch asyncio, uvloop and aiohappyeyeballs to redirect all future connections."""
    original_start_connection = aiohappyeyeballs.start_connection

    async def start_connection(addr_infos: Any, **options: Any) -> Any:
        redirected: list[Any] = []
        for *socket_parameters, (host, port, *ipv6_fields) in addr_infos:
            host, port = route_table.get((host, port), (host, port))
            redirected.append((*socket_parameters, (host, port, *ipv6_fields)))
        return await original_start_connection(redirected, **options)

    aiohappyeyeballs.start_connection = start_connection
    loop_classes: list[Any] = [asyncio.BaseEventLoop]
    try:
        import uvloop
    except ImportError:
        pass  # uvloop is not available on Windows.
    else:
        loop_classes.append(uvloop.Loop)
    for loop_class in loop_classes:
        loop_class.create_connection = _wrap_create_connection(
            loop_class.create_connection, route_table
        )


def install_listen_routes(route_table: dict[tuple[str, int], tuple[str, int]]) -> None:
    """Patch `socket.bind` to replace the addresses in `route_table`."""
    original_bind = socket.socket.bind

    def bind(sock: socket.socket, address: Any) -> None:
        original_bind(sock, route_table.get(address, address))

    socket.socket.bind = bind  # type: ignore[method-assign, assignment]


def _wrap_create_connection(
    original: Callable[..., Any], route_table: dict[tuple[str, int], tuple[str, int]]
) -> Callable[..., Any]:
    async def create_connection(
        loop: Any, factory: Any, host: Any = None, port: Any = None, **options: Any
    ) -> Any:
        host, port = route_table.get((host, port), (host, port))
        return await original(loop, factory, host, port, **options)

    return create_connection


if __name__ == "__main__":
    install_routes(parse_routes(sys.argv[1]))
    install_listen_routes(parse_routes(sys.argv[1], listen=True))
    program = sys.argv[2]
    sys.argv = sys.argv[2:]
    sys.path[0] = os.path.dirname(os.path.abspath(program))
    runpy.run_path(program, run_name="__main__")
