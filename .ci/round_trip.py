"""Start the four clusters, use each, stop them, and find what was stored after the next start.

    python .ci/round_trip.py

Runs on the Python that calls it, with the services' requirements installed: so it shows that a
system or a version carries the whole product. Exit code 1 at the first thing that is not as it
should be; nothing is left running.
"""

from __future__ import annotations

import json
import ssl
import subprocess
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

SCRIPTS = Path(__file__).resolve().parent.parent / "scripts"
sys.path.insert(0, str(SCRIPTS))

from services import HOST, SERVICES, port_base  # noqa: E402 - the scripts are no package

ADMIN = {"Authorization": "Bearer token-admin-123"}  # the public demo token
MINE = {"lock_name": "night", "client_id": "round-trip"}


def clusters(verb: str) -> str:
    """Let the scripts do it, as start and stop do; what they printed."""
    begun = time.monotonic()
    command = [sys.executable, str(SCRIPTS / "clusters.py"), verb, "all"]
    done = subprocess.run(  # noqa: S603 - our own script
        command, stdout=subprocess.PIPE, text=True, errors="replace", check=False
    )
    if done.returncode != 0:
        raise SystemExit(f"{verb} failed:\n{done.stdout}")
    print(f"{verb}: {time.monotonic() - begun:.0f} s", flush=True)
    return done.stdout


def ask(service: str, path: str, body: object = None) -> tuple[int, Any]:
    """A request to the service's first node (the lock manager: to its leader); status and JSON."""
    found = next(each for each in SERVICES if each.name == service)
    url = f"{found.scheme}://{HOST}:{port_base() + found.offset}"
    if service == "lock" and path != "/status":
        url = ask("lock", "/status")[1]["leader"]
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # the node signed its certificate itself
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
    )
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url + path, data, ADMIN if service == "secure" else {})  # noqa: S310 - HOST is loopback
    try:
        with opener.open(request, timeout=60) as answer:
            return answer.status, json.loads(answer.read() or b"null")
    except urllib.error.HTTPError as error:
        return error.code, json.loads(error.read() or b"null")


def expect(answer: tuple[int, Any], code: int, /, **fields: object) -> None:
    """The status, and these fields of the JSON object."""
    if answer[0] != code or any(answer[1].get(name) != fields[name] for name in fields):
        raise SystemExit(f"expected {code} {fields}, got {answer}")


def main() -> None:
    try:
        clusters("start")
        expect(ask("lock", "/acquire", MINE), 200, status="acquired")
        expect(ask("queue", "/produce", {"queue": "night", "body": "订单"}), 201, status="created")
        expect(ask("cache", "/write", {"key": "night", "value": [1, 2]}), 200, status="ok")
        expect(ask("secure", "/set", {"key": "night", "value": "rahasia"}), 200, status="ok")
        stopped = clusters("stop")
        if "killing" in stopped:
            raise SystemExit(f"a node had to be killed:\n{stopped}")
        clusters("start")
        other = {**MINE, "client_id": "somebody else", "wait_ms": 0}
        expect(ask("lock", "/acquire", other), 409, status="held")
        expect(ask("lock", "/release", MINE), 200, status="released")
        expect(ask("queue", "/consume?queue=night"), 200, body="订单")
        expect(ask("cache", "/read?key=night"), 200, value=[1, 2])
        expect(ask("secure", "/get?key=night"), 200, value="rahasia")
    finally:
        clusters("stop")
    print(
        f"the four clusters kept what they were given, on {sys.platform} {sys.version.split()[0]}"
    )


if __name__ == "__main__":
    main()
