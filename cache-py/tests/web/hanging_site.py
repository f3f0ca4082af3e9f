"""A WSGI site with a memoized function whose first run in any worker hangs."""

import os
import time
from collections.abc import Callable
from pathlib import Path

from mesi_cache import blocking
from mesi_cache.client.memoize import circuit_breaker

circuit_breaker.REQUEST_TIMEOUT_S = 30.0  # A slow machine must not make calls bypass the cache.
cache = getattr(blocking, os.environ["CACHE_CLASS"])(os.environ["LOCATION"].split(","))


@cache.memoize(rerun_after=2)
def price() -> int:
    number = cache.incr("runs")
    while number == 1 and not Path("resume").exists():
        time.sleep(0.05)
    return number


def application(environ: dict[str, str], start_response: Callable[..., object]) -> list[bytes]:
    number = price() if environ["PATH_INFO"] == "/price" else cache.get("runs", 0)
    start_response("200 OK", [])
    return [b"%d" % number]
