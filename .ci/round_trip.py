"""Start the four clusters, store data in each, restart them, and check that the data is there.

    python .ci/round_trip.py

The clusters run on the calling interpreter, so this checks the whole product on one platform or
with one set of dependency versions. The script exits with 1 at the first failure. It always stops
the clusters.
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

from services import HOST, SERVICES, port_base  # noqa: E402 - scripts/ is not a package

ADMIN = {"Authorization": "Bearer token-admin-123"}  # The public demo token.
MINE = {"lock_name": "night", "client_id": "round-trip"}


def clusters(verb: str) -> str:
    """Start or stop all clusters with the script behind start.sh, and return its output."""
    begun = time.monotonic()
    command = [sys.executable, str(SCRIPTS / "clusters.py"), verb, "all"]
    done = subprocess.run(  # noqa: S603 - fixed arguments
        command, stdout=subprocess.PIPE, text=True, errors="replace", check=False
    )
    if done.returncode != 0:
        raise SystemExit(f"{verb} failed:\n{done.stdout}")
    print(f"{verb}: {time.monotonic() - begun:.0f} s", flush=True)
    return done.stdout


def ask(service: str, path: str, body: object = None) -> tuple[int, Any]:
    """Send a request to a service's first node or lock leader, and return the status and JSON body."""
    found = next(each for each in SERVICES if each.name == service)
    url = f"{found.scheme}://{HOST}:{port_base() + found.offset}"
    if service == "lock" and path != "/status":
        url = ask("lock", "/status")[1]["leader"]
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # The node's certificate is self-signed.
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
    """Exit unless the response has the given status code and JSON fields."""
    if answer[0] != code or any(answer[1].get(name) != fields[name] for name in fields):
        raise SystemExit(f"expected {code} {fields}, got {answer}")


def main() -> None:
    """Run the check."""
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
        other = {**MINE, "client_id": "another-client", "wait_ms": 0}
        expect(ask("lock", "/acquire", other), 409, status="held")
        expect(ask("lock", "/release", MINE), 200, status="released")
        expect(ask("queue", "/consume?queue=night"), 200, body="订单")
        expect(ask("cache", "/read?key=night"), 200, value=[1, 2])
        expect(ask("secure", "/get?key=night"), 200, value="rahasia")
    finally:
        clusters("stop")
    print(f"All four clusters kept their data on {sys.platform} {sys.version.split()[0]}")


if __name__ == "__main__":
    main()
