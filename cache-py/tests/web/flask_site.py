"""A Flask site with the same routes as `django_site.py`."""

import os
from typing import Any

from flask import Flask, request
from flask_caching import Cache

application = Flask(__name__)
application.config.update(
    SECRET_KEY="secret",
    CACHE_TYPE=f"mesi_cache.flask.{os.environ['BACKEND']}",
    CACHE_MESI_LOCATION=os.environ["LOCATION"],
    CACHE_OPTIONS={"capacity": int(os.environ["CAPACITY"])} if "CAPACITY" in os.environ else {},
)
cache: Any = Cache(application)
cache.add("visits", 0)  # With --preload, the server's master process makes this call.
KEYS = [f"key{number}" for number in range(12)]  # Enough keys to involve every node.


@application.get("/read")
def read() -> dict[str, object]:
    return {"pid": os.getpid(), "values": list(set(cache.get_many(*KEYS)))}


@application.get("/write")
def write() -> dict[str, object]:
    cache.set_many(dict.fromkeys(KEYS, request.args["value"]))
    return {}


@application.get("/visit")
def visit() -> dict[str, object]:
    return {"visits": cache.cache.inc("visits")}


@application.get("/clear")
def clear() -> dict[str, object]:
    cache.clear()
    return {}
