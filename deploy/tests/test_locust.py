"""Tests of recipes/locustfile.py. Locust runs in a child process, because it monkey-patches."""

import csv
import json
import re
import signal
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer

import pytest

from clusters import local_opener
from scripts.tests.checkout import CHECKOUT_MARKS, temporary_checkout
from scripts.tests.manual_pages import shell_lines
from testkit.cluster import until_blocking

pytestmark = [*CHECKOUT_MARKS, pytest.mark.full]
ROUTES = {"/acquire", "/release", "/produce", "/consume", "/ack", "/write", "/read", "/set", "/get"}
HEADLESS = "python -m locust -f recipes/locustfile.py --headless -u 4 -r 4"


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    with temporary_checkout(tmp_path_factory.mktemp("locust") / "checkout") as checkout:
        yield checkout


def read_table(path):
    return list(csv.DictReader(path.read_text().splitlines())) if path.exists() else []


@contextmanager
def run_locust(checkout, command, prefix):
    """Run Locust until the block ends. Yield a function that waits until routes are reported."""
    stats = prefix.with_name(f"{prefix.name}_stats.csv")

    def wait_for(routes):
        until_blocking(
            lambda: routes <= {row.get("Name") for row in read_table(stats)},
            timeout_s=60,
            poll_s=0.1,
        )

    with checkout.background(f"exec {command} -t 300s --only-summary --csv {prefix}") as process:
        yield wait_for
        process.send_signal(signal.SIGINT)
        process.communicate()


def test_all_four_services_respond_correctly(checkout, tmp_path):
    _, command = shell_lines("recipes/README.md", "Run a load test with Locust")
    checkout.shell("./scripts/start.sh", MESI_CACHE_LEASE_MS="6000")
    with run_locust(checkout, command, tmp_path / "run") as wait_for:
        wait_for(ROUTES)
    checkout.shell("./scripts/stop.sh")
    assert read_table(tmp_path / "run_failures.csv") == []
    assert "/consume" in (checkout.root / ".run/all.html").read_text()


def test_users_find_the_new_leader(checkout, tmp_path):
    def get(url):
        with local_opener().open(url, timeout=30) as response:
            return json.load(response)

    checkout.shell("./scripts/start.sh lock")
    urls = [f"http://127.0.0.1:{checkout.port_base + index}" for index in range(3)]
    with run_locust(checkout, f"{HEADLESS} LockUser", tmp_path / "run") as wait_for:
        wait_for({"/release"})
        survivor = next(url for url in urls if get(f"{url}/status")["state"] != "LEADER")
        checkout.shell("./scripts/break.sh lock kill leader")
        target = get(f"{survivor}/metrics")["releases"] + 100
        until_blocking(
            lambda: get(f"{survivor}/metrics")["releases"] > target, timeout_s=60, poll_s=0.1
        )
    checkout.shell("./scripts/stop.sh")


@pytest.mark.parametrize(("index", "report"), [(0, "one.html"), (1, "three.html")])
def test_comparison_writes_a_report(checkout, tmp_path, index, report):
    dev, command = shell_lines("recipes/README.md", "Compare one node with a cluster")[index::2]
    dev = re.sub(r"--port \d+", f"--port {checkout.port_base}", dev)
    with checkout.background(f"exec {dev}") as cluster:
        urls = next(line for line in cluster.stdout if "LOCK_MANAGER_URL=" in line).split("=")[1]
        assert urls.count(",") == command.count(",")
        with run_locust(checkout, f"{command} --host {urls.strip()}", tmp_path / "run") as wait_for:
            wait_for({"/acquire", "/release"})
    assert read_table(tmp_path / "run_failures.csv") == []
    assert "/release" in (checkout.root / ".run" / report).read_text()


class StaleHandler(BaseHTTPRequestHandler):
    """A server that responds to every request with status 200 and the same value."""

    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b'{"status": "ok", "value": "stale"}')

    do_POST = do_GET


def test_wrong_responses_count_as_failures(checkout, tmp_path):
    routes = {"/acquire", "/produce", "/read", "/get"}
    with ThreadingTCPServer(("127.0.0.1", 0), StaleHandler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever).start()
        try:
            command = f"{HEADLESS} --host http://127.0.0.1:{server.server_address[1]}"
            with run_locust(checkout, command, tmp_path / "run") as wait_for:
                wait_for(routes)
        finally:
            server.shutdown()
    failures = read_table(tmp_path / "run_failures.csv")
    assert {row["Name"] for row in failures if "wrong" in row["Error"]} == routes
