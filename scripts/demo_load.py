"""Generate light traffic on the running clusters, so that their dashboards have something to show.

    python demo_load.py [all|lock|queue|cache|secure] [SECONDS]

Simulated users of a small shop send about ten requests per second to each service, until Ctrl-C or
for the given time. The queues, keys and secrets that they create are not deleted afterward.
"""

import contextlib
import http.client
import json
import random
import signal
import sys
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote, urlsplit

from clusters import running_nodes, unverified_tls_context
from processes import echo
from services import ADMIN_TOKEN, SERVICE_CHOICES, USER_TOKEN, Service, select_services

REQUEST_TIMEOUT_S = 30.0

type Body = dict[str, Any]
type Task = Callable[[User], None]


class TaskAbortedError(Exception):
    """The current task cannot continue, because a request failed or the load is stopping."""


class User:
    """A simulated user with its own connections to the nodes of one service."""

    def __init__(self, name: str, urls: list[str], stop: threading.Event) -> None:
        self.name = name
        self.urls = urls
        self.rng = random.Random(name)  # noqa: S311 - not used for security
        self._node_index = 0
        self._stop = stop
        self._connections: dict[str, http.client.HTTPConnection] = {}

    def sleep(self, min_s: float, max_s: float) -> None:
        """Sleep for a random time. Raise TaskAbortedError if the load stops meanwhile."""
        if self._stop.wait(self.rng.uniform(min_s, max_s)):
            raise TaskAbortedError

    def switch_node(self) -> None:
        """Send the following requests to a randomly chosen node."""
        self._node_index = self.rng.randrange(len(self.urls))

    def request(
        self, method: str, path: str, body: Body | None = None, token: str | None = None
    ) -> tuple[int, Any]:
        """Send a request, follow redirects to the leader or primary, and return status and JSON."""
        url = self.urls[self._node_index]
        for _ in range(len(self.urls)):  # The limit ends redirect loops during an election.
            status, payload = self._send(url, method, path, body, token)
            if status == 307 and payload.get("leader"):
                url = payload["leader"]
            elif status == 421 and payload.get("primary"):
                url = payload["primary"]
                if url in self.urls:
                    self._node_index = self.urls.index(url)
            else:
                break
        return status, payload

    def _send(
        self, url: str, method: str, path: str, body: Body | None, token: str | None
    ) -> tuple[int, Any]:
        if url not in self._connections:
            self._connections[url] = _connect(url)
        connection = self._connections[url]
        headers = {"Content-Type": "application/json"}
        if token:
            headers["Authorization"] = f"Bearer {token}"
        try:
            connection.request(method, path, json.dumps(body) if body else None, headers)
            response = connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException) as error:
            connection.close()
            raise TaskAbortedError from error
        return response.status, json.loads(content) if content else {}


def _connect(url: str) -> http.client.HTTPConnection:
    parts = urlsplit(url)
    if parts.scheme == "https":
        return http.client.HTTPSConnection(
            parts.netloc, timeout=REQUEST_TIMEOUT_S, context=unverified_tls_context()
        )
    return http.client.HTTPConnection(parts.netloc, timeout=REQUEST_TIMEOUT_S)


# Lock manager

# "shop/stock" is listed twice to make it the most contended lock.
LOCKS = ("shop/invoices", "shop/stock", "shop/stock", "printer")


def hold_exclusive_locks(user: User) -> None:
    """Hold one lock for a while, or sometimes two in random order, which can cause a deadlock."""
    if user.rng.random() < 0.3:
        names = user.rng.sample(sorted(set(LOCKS)), 2)
    else:
        names = [user.rng.choice(LOCKS)]
    for name in names:
        status, _ = user.request("POST", "/acquire", _acquire_body(user, name, "exclusive"))
        if status != 200:  # A deadlock was detected, or the wait timed out.
            break
        user.sleep(1, 4)
    user.request("POST", "/release_all", {"client_id": user.name})
    user.sleep(0.5, 3)


def hold_shared_lock(user: User) -> None:
    """Hold a shared lock for a while, together with other readers."""
    user.request("POST", "/acquire", _acquire_body(user, "reports/monthly", "shared"))
    user.sleep(4, 12)
    user.request("POST", "/release", {"lock_name": "reports/monthly", "client_id": user.name})
    user.sleep(0.5, 2)


def _acquire_body(user: User, name: str, lock_type: str) -> Body:
    return {"lock_name": name, "lock_type": lock_type, "client_id": user.name, "ttl_ms": 30_000}


# Queue

HOUR_MS = 3_600_000
DISHES = ("nasi kuning", "soto Banjar", "gado-gado", "rawon", "es campur")


def set_up_queues(user: User) -> None:
    """Configure retention and a dead-letter queue, and schedule some delayed messages."""
    for name in ("orders", "emails", "payments", "payments-failed", "reminders"):
        user.request("PUT", f"/queues/{name}", {"retention_ms": HOUR_MS})
    user.request("PUT", "/queues/payments", {"max_deliveries": 2, "dead_letter": "payments-failed"})
    for number in range(12):
        body = {"to": f"guest-{number}@example.org", "about": "Your table tonight"}
        user.request("POST", "/produce", {"queue": "reminders", "body": body, "delay_ms": 600_000})


def place_order(user: User) -> None:
    """Produce an order, its payment and a confirmation email."""
    user.switch_node()
    order = {"table": user.rng.randint(1, 12), "dish": user.rng.choice(DISHES)}
    user.request("POST", "/produce", {"queue": "orders", "body": order})
    user.request("POST", "/produce", {"queue": "payments", "body": {**order, "rupiah": 45_000}})
    user.request("POST", "/produce", {"queue": "emails", "body": f"Thank you for ordering {order}"})
    user.sleep(0.2, 1.2)


def make_consumer(queue: str, max_work_s: float, failure_rate: float = 0.0) -> Task:
    """Return a task that processes one message of `queue`, and nacks it at `failure_rate`."""

    def consume(user: User) -> None:
        status, message = user.request("GET", f"/consume?queue={queue}&wait_ms=2000")
        if status != 200:
            user.sleep(0.1, 0.3)
            return
        user.sleep(max_work_s / 4, max_work_s)
        path = "/nack" if user.rng.random() < failure_rate else "/ack"
        user.request("POST", path, {"message_id": message["id"], "receipt": message["receipt"]})

    return consume


# Cache

CITIES = (
    "Balikpapan",
    "Banjarmasin",
    "Bontang",
    "Denpasar",
    "Jakarta",
    "Kupang",
    "Makassar",
    "Malang",
    "Manado",
    "Medan",
    "Pontianak",
    "Samarinda",
    "Surabaya",
    "Tarakan",
)


def _choose_city(user: User) -> str:
    """Choose a city at random, favoring those at the start of the list."""
    return CITIES[int(len(CITIES) * user.rng.random() ** 2)]


def read_weather(user: User) -> None:
    """Read a city's weather from a random node, and write it if it is missing."""
    user.switch_node()
    city = _choose_city(user)
    status, _ = user.request("GET", f"/read?key=weather/{city}")
    if status == 404:
        write_weather(user, city)
    user.sleep(0.1, 0.5)


def write_weather(user: User, city: str = "") -> None:
    """Write a city's weather to a random node."""
    user.switch_node()
    city = city or _choose_city(user)
    weather = {"celsius": user.rng.randint(24, 34), "rain": user.rng.random() < 0.4}
    user.request("POST", "/write", {"key": f"weather/{city}", "value": weather})
    user.sleep(0.3, 1.5)


# Secure store

SECRETS = (
    "billing/bank/pin",
    "billing/stripe/key",
    "mail/smtp/password",
    "shop/database/password",
    "shop/database/user",
    "shop/session/key",
    "wifi/guests",
)
ROLES = {
    "billing": [{"pattern": "billing/*", "verbs": ["read", "write", "list"]}],
    "support": [
        {"pattern": "+/+/user", "verbs": ["read", "list"]},
        {"pattern": "wifi/*", "verbs": ["read", "list"]},
        {"pattern": "billing/*", "verbs": ["read", "list"], "effect": "deny"},
    ],
}


def set_up_secrets(user: User) -> None:
    """Create the roles and write the first value of each secret."""
    for role, rules in ROLES.items():
        user.request("PUT", f"/policies/{role}", {"rules": rules}, ADMIN_TOKEN)
    for key in SECRETS:
        _write_random_value(user, key)


def _write_random_value(user: User, key: str) -> None:
    value = f"{user.rng.getrandbits(64):016x}"
    user.request("POST", "/set", {"key": key, "value": value}, ADMIN_TOKEN)


def rotate_secret(user: User) -> None:
    """Wait a few seconds, then change a random secret."""
    user.sleep(2, 6)
    _write_random_value(user, user.rng.choice(SECRETS))


def read_secret(user: User) -> None:
    """Read a random secret. Occasionally attempt a write instead, which the store denies."""
    user.switch_node()
    key = user.rng.choice(SECRETS)
    if user.rng.random() < 0.1:
        user.request("POST", "/set", {"key": key, "value": "mine"}, USER_TOKEN)
    else:
        user.request("GET", f"/get?key={quote(key, safe='/')}", None, USER_TOKEN)
    user.sleep(0.5, 2)


@dataclass(frozen=True)
class Workload:
    """The load on one service: a setup task that runs once, and the task that each user repeats."""

    setup: Task | None
    users: Mapping[str, Task]


WORKLOADS = {
    "lock": Workload(
        None,
        dict.fromkeys(("anna", "budi", "citra", "dewi", "eko"), hold_exclusive_locks)
        | dict.fromkeys(("fajar", "gita", "hadi"), hold_shared_lock),
    ),
    "queue": Workload(
        set_up_queues,
        {
            "guest-1": place_order,
            "guest-2": place_order,
            "cook-1": make_consumer("orders", 0.8),
            "cook-2": make_consumer("orders", 0.8),
            "bank": make_consumer("payments", 0.4, failure_rate=0.3),
            "postman": make_consumer("emails", 1.0),
        },
    ),
    "cache": Workload(
        None,
        dict.fromkeys(("reader-1", "reader-2", "reader-3"), read_weather)
        | {"station": write_weather},
    ),
    "secure": Workload(
        set_up_secrets, {"operator": rotate_secret, "shop": read_secret, "mailer": read_secret}
    ),
}


def _run_user(user: User, setup: Task | None, task: Task, stop: threading.Event) -> None:
    """Repeat `task` until `stop` is set. After a failed request, retry on a random node."""
    while not stop.is_set():
        try:
            if setup is not None:
                setup(user)
                setup = None
            task(user)
        except TaskAbortedError:
            user.switch_node()
            stop.wait(1)


def _start_users(workload: Workload, urls: list[str], stop: threading.Event) -> None:
    """Start a daemon thread for each user. The first user also runs the setup task."""
    setup = workload.setup
    for name, task in workload.users.items():
        user = User(name, urls, stop)
        threading.Thread(target=_run_user, args=(user, setup, task, stop), daemon=True).start()
        setup = None


def generate_load(services: list[Service], duration_s: float | None = None) -> None:
    """Generate load for `duration_s` seconds, or until a KeyboardInterrupt is raised."""
    stop = threading.Event()
    try:
        echo("\nGenerating demo load. Dashboards:")
        for service in services:
            if urls := [node.url for node in running_nodes(service)]:
                echo(f"  {service.name:7} {urls[0]}/")
                _start_users(WORKLOADS[service.name], urls, stop)
        echo("Press Ctrl-C to stop.")
        start = time.monotonic()
        while duration_s is None or time.monotonic() - start < duration_s:
            time.sleep(0.5)
    finally:
        stop.set()


def main(argv: list[str]) -> int:
    """Run the command line and return the exit code."""
    services = select_services(argv[0] if argv else "all")
    if services is None:
        sys.stderr.write(f"usage: demo_load.py [{SERVICE_CHOICES}] [SECONDS]\n")
        return 2
    for signal_number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signal_number, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt):
        generate_load(services, float(argv[1]) if len(argv) > 1 else None)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
