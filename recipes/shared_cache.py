"""A web application whose workers share a coherent cache, so none of them serves a stale value.

Usage:

    python shared_cache.py 8080     # or: gunicorn --workers 2 shared_cache:application
    curl http://127.0.0.1:8080/users/7
    curl http://127.0.0.1:8080/users/7 -d Siti
"""

import os
import sqlite3
import sys
from collections.abc import Callable, Iterable
from contextlib import closing
from typing import Any
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

from mesi_cache.blocking import CacheNode

WORKERS = 2
FIRST_PORT = int(os.environ.get("CACHE_PORT", "9000"))

# Each worker process runs its own cache node. List one address per worker, plus a spare.
cache = CacheNode(addr=[f"127.0.0.1:{FIRST_PORT + offset}" for offset in range(WORKERS + 1)])


def connect_database() -> sqlite3.Connection:
    """Open the example database. Replace this function with your own code."""
    connection = sqlite3.connect("users.db")
    connection.execute("CREATE TABLE IF NOT EXISTS users (id INTEGER PRIMARY KEY, name TEXT)")
    return connection


@cache.memoize(ttl=3600)
def get_user(user_id: int) -> dict[str, Any]:
    """Load a user from the database. This represents a slow query that runs often.

    The `loaded_by` field shows which worker process ran the query.
    """
    with closing(connect_database()) as db:
        row = db.execute("SELECT name FROM users WHERE id = ?", (user_id,)).fetchone()
    return {"id": user_id, "name": row and row[0], "loaded_by": os.getpid()}


def rename_user(user_id: int, name: str) -> None:
    """Store a new name for a user and invalidate the cached record."""
    with closing(connect_database()) as db, db:
        db.execute("INSERT OR REPLACE INTO users VALUES (?, ?)", (user_id, name))
    get_user.invalidate(user_id)  # Once this returns, no worker serves the old name.


def application(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
    """Handle a WSGI request. A Django or Flask application can use the cache in the same way."""
    _, _, user_id = environ["PATH_INFO"].partition("/users/")
    if not user_id.isdecimal():
        start_response("404 Not Found", [("Content-Type", "text/plain")])
        return [b"try /users/7\n"]
    if environ["REQUEST_METHOD"] == "POST":
        length = int(environ.get("CONTENT_LENGTH") or 0)
        rename_user(int(user_id), environ["wsgi.input"].read(length).decode())
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [f"{get_user(int(user_id))}, served by {os.getpid()}\n".encode()]


class QuietRequestHandler(WSGIRequestHandler):
    """A request handler that writes no access log."""

    def log_message(self, *_: object) -> None:
        """Discard the log message."""


def main(port: int) -> None:
    """Serve the application on `port` from `WORKERS` forked processes."""
    server = WSGIServer(("127.0.0.1", port), QuietRequestHandler)
    server.set_app(application)
    print("ready", flush=True)
    for _ in range(WORKERS - 1):
        if not os.fork():
            break
    with cache:  # Each process starts its own cache node, after the fork.
        server.serve_forever()


if __name__ == "__main__":
    try:
        main(int(sys.argv[1]) if sys.argv[1:] else 8080)
    except KeyboardInterrupt:
        pass
