"""Start the four clusters, store data in each, restart them, and check that the data is there.

    python .ci/round_trip.py

The clusters run on the calling interpreter, so this checks the whole product on one platform or
with one set of dependency versions. The script exits with 1 at the first failure. It always stops
the clusters.
"""

import json
import os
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

ADMIN_HEADERS = {"Authorization": "Bearer token-admin-123"}  # The public demo token.
LOCK_REQUEST = {"lock_name": "sample", "client_id": "round-trip"}


def run_clusters_script(action: str) -> str:
    """Start or stop all clusters with the script behind start.sh, and return its output."""
    started = time.monotonic()
    command = [sys.executable, str(SCRIPTS / "clusters.py"), action, "all"]
    result = subprocess.run(  # noqa: S603 - fixed arguments
        command, stdout=subprocess.PIPE, text=True, errors="replace", check=False
    )
    if result.returncode != 0:
        raise SystemExit(f"{action} failed:\n{result.stdout}")
    print(f"{action}: {time.monotonic() - started:.0f} s", flush=True)
    return result.stdout


def send(service: str, path: str, body: object = None) -> tuple[int, Any]:
    """Send a request to a service, and return the status code and the JSON body."""
    definition = next(candidate for candidate in SERVICES if candidate.name == service)
    url = f"{definition.scheme}://{HOST}:{port_base() + definition.port_offset}"
    if service == "lock" and path != "/status":
        url = send("lock", "/status")[1]["leader"]
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # The node's certificate is self-signed.
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
    )
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url + path, data, ADMIN_HEADERS if service == "secure" else {})  # noqa: S310 - HOST is loopback
    try:
        with opener.open(request, timeout=60) as response:
            return response.status, json.loads(response.read() or b"null")
    except urllib.error.HTTPError as error:
        return error.code, json.loads(error.read() or b"null")


def expect(response: tuple[int, Any], code: int, /, **fields: object) -> None:
    """Exit unless the response has the given status code and JSON fields."""
    if response[0] != code or any(response[1].get(name) != fields[name] for name in fields):
        raise SystemExit(f"expected {code} {fields}, got {response}")


def main() -> None:
    """Run the check."""
    # No request is retried, so a stall on a busy machine must not cause an election.
    os.environ.setdefault("LOCK_MANAGER_ELECTION_TIMEOUT_MS", "2000")
    try:
        run_clusters_script("start")
        expect(send("lock", "/acquire", LOCK_REQUEST), 200, status="acquired")
        expect(
            send("queue", "/produce", {"queue": "sample", "body": "订单"}), 201, status="created"
        )
        expect(send("cache", "/write", {"key": "sample", "value": [1, 2]}), 200, status="ok")
        expect(send("secure", "/set", {"key": "sample", "value": "rahasia"}), 200, status="ok")
        stop_output = run_clusters_script("stop")
        if "killing" in stop_output:
            raise SystemExit(f"a node had to be killed:\n{stop_output}")
        run_clusters_script("start")
        competing_request = {**LOCK_REQUEST, "client_id": "another-client", "wait_ms": 0}
        expect(send("lock", "/acquire", competing_request), 409, status="held")
        expect(send("lock", "/release", LOCK_REQUEST), 200, status="released")
        expect(send("queue", "/consume?queue=sample"), 200, body="订单")
        expect(send("cache", "/read?key=sample"), 200, value=[1, 2])
        expect(send("secure", "/get?key=sample"), 200, value="rahasia")
    finally:
        run_clusters_script("stop")
    print(f"All four clusters kept their data on {sys.platform} {sys.version.split()[0]}")


if __name__ == "__main__":
    main()
