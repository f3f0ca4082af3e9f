"""Serve the playground, in which you drive the protocols by clicking in a browser."""

import argparse
import asyncio
import errno
import sys
from contextlib import suppress
from typing import Final

from testkit.playground.server import HOST, serve

DEFAULT_PORT: Final = 8400


def _parse_port(text: str) -> int:
    if not text.isdecimal() or int(text) > 65_535:
        raise argparse.ArgumentTypeError(f"expected a number from 0 to 65535, got {text!r}")
    return int(text)


async def _serve_forever(port: int) -> None:
    async with serve(port) as url:
        print(f"Open {url} in a browser. Press Ctrl-C to stop the playground.", flush=True)
        await asyncio.Event().wait()


def main(argv: list[str] | None = None) -> int:
    """Run the command and return its exit code."""
    parser = argparse.ArgumentParser(prog="playground", description=__doc__)
    parser.add_argument(
        "--port",
        type=_parse_port,
        default=DEFAULT_PORT,
        help=f"port on {HOST}, or 0 for any free port (default: %(default)s)",
    )
    port = parser.parse_args(argv).port
    try:
        with suppress(KeyboardInterrupt):
            asyncio.run(_serve_forever(port))
    except OSError as error:
        is_busy = error.errno == errno.EADDRINUSE
        reason = "the port is in use, perhaps by another playground" if is_busy else error
        print(
            f"error: cannot serve on {HOST}:{port}: {reason}. "
            "To use any free port, pass --port 0, or run `make playground PORT=0`.",
            file=sys.stderr,
        )
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
