"""The shop as a WSGI application."""

import asyncio
import json

from shop import visit


def application(environ, start_response):
    result = visit(int(environ["QUERY_STRING"]))
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        start_response("200 OK", [])
        return [json.dumps(result).encode()]
    raise AssertionError("Django would reject database calls in a thread with an event loop")
