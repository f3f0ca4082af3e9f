"""People and programs at work on the running clusters, so that their pages have something to show.

    python users.py [all|lock|queue|cache|secure] [SECONDS]

Until Ctrl-C, or for so many seconds. They are few and slow: some ten requests a second for each
service. What they make is named as in a small shop, and stays when they go. Standard library only.
"""

from __future__ import annotations

import http.client
import json
import random
import signal
import ssl
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote, urlsplit

from catalogue import Service, chosen

from clusters import running
from processes import say

ADMIN, USER = "token-admin-123", "token-user-ABC"  # public, and taken on loopback only
PATIENCE_S = 30.0

Body = dict[str, Any]
Act = Callable[["Person"], None]


class Gone(Exception):
    """No node answers, or it is time to stop."""


class Person:
    """Somebody with connections of their own to the nodes of one service."""

    def __init__(self, name: str, urls: list[str], stopped: threading.Event) -> None:
        self.name = name
        self.urls = urls
        self.chance = random.Random(name)  # noqa: S311 - whom to play, no secret
        self._at = 0
        self._stopped = stopped
        self._connections: dict[str, http.client.HTTPConnection] = {}

    def pause(self, least_s: float, most_s: float) -> None:
        """Do something else for a while."""
        if self._stopped.wait(self.chance.uniform(least_s, most_s)):
            raise Gone

    def move(self) -> None:
        """Ask any of the nodes from now on."""
        self._at = self.chance.randrange(len(self.urls))

    def ask(
        self, method: str, path: str, body: Body | None = None, token: str | None = None
    ) -> tuple[int, Any]:
        """Status and JSON of the answer, from whichever node has it."""
        url = self.urls[self._at]
        for _ in range(len(self.urls)):
            status, answer = self._once(url, method, path, body, token)
            if status == 307 and answer.get("leader"):
                url = answer["leader"]
            elif status == 421 and answer.get("primary"):
                url = answer["primary"]
                self._at = self.urls.index(url) if url in self.urls else self._at
            else:
                break
        return status, answer

    def _once(
        self, url: str, method: str, path: str, body: Body | None, token: str | None
    ) -> tuple[int, Any]:
        if url not in self._connections:
            parts = urlsplit(url)
            host, port = parts.hostname or "", parts.port or 0
            self._connections[url] = (
                http.client.HTTPSConnection(host, port, timeout=PATIENCE_S, context=_unverified())
                if parts.scheme == "https"
                else http.client.HTTPConnection(host, port, timeout=PATIENCE_S)
            )
        connection = self._connections[url]
        headers = {"Content-Type": "application/json"}
        if token:
            headers["Authorization"] = f"Bearer {token}"
        try:
            connection.request(method, path, json.dumps(body) if body else None, headers)
            answer = connection.getresponse()
            read = answer.read()
        except (OSError, http.client.HTTPException) as e:
            connection.close()
            raise Gone from e
        return answer.status, json.loads(read) if read else {}


def _unverified() -> ssl.SSLContext:
    # The node on this machine has signed its certificate itself.
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


# --- lock manager ---------------------------------------------------------------------------------

LOCKS = ("shop/invoices", "shop/stock", "shop/stock", "printer")


def works_alone(me: Person) -> None:
    """Wants one lock, works, gives it back; now and then a second one, in whatever order."""
    names = me.chance.sample(sorted(set(LOCKS)), 2) if me.chance.random() < 0.3 else []
    for name in names or [me.chance.choice(LOCKS)]:
        status, _ = me.ask("POST", "/acquire", _wish(me, name, "exclusive"))
        if status != 200:  # it would be a deadlock, or took too long
            break
        me.pause(1, 4)
    me.ask("POST", "/release_all", {"client_id": me.name})
    me.pause(0.5, 3)


def reads_together(me: Person) -> None:
    """Shares a lock with others who only read."""
    me.ask("POST", "/acquire", _wish(me, "reports/monthly", "shared"))
    me.pause(4, 12)
    me.ask("POST", "/release", {"lock_name": "reports/monthly", "client_id": me.name})
    me.pause(0.5, 2)


def _wish(me: Person, name: str, kind: str) -> Body:
    return {"lock_name": name, "lock_type": kind, "client_id": me.name, "ttl_ms": 30_000}


# --- queue ----------------------------------------------------------------------------------------

HOUR_MS = 3_600_000
DISHES = ("nasi kuning", "soto Banjar", "gado-gado", "rawon", "es campur")


def opens_the_shop(me: Person) -> None:
    """Once: what becomes of payments that fail, and of what nobody fetches."""
    for name in ("orders", "emails", "payments", "payments-failed", "reminders"):
        me.ask("PUT", f"/queues/{name}", {"retention_ms": HOUR_MS})
    settings = {"max_deliveries": 2, "dead_letter": "payments-failed"}
    me.ask("PUT", "/queues/payments", settings)
    for number in range(12):
        body = {"to": f"guest-{number}@example.org", "about": "Your table tonight"}
        me.ask("POST", "/produce", {"queue": "reminders", "body": body, "delay_ms": 600_000})


def orders(me: Person) -> None:
    """A guest: an order, its payment, an e-mail."""
    me.move()
    order = {"table": me.chance.randint(1, 12), "dish": me.chance.choice(DISHES)}
    me.ask("POST", "/produce", {"queue": "orders", "body": order})
    me.ask("POST", "/produce", {"queue": "payments", "body": {**order, "rupiah": 45_000}})
    me.ask("POST", "/produce", {"queue": "emails", "body": f"Thank you for ordering {order}"})
    me.pause(0.2, 1.2)


def serves(queue: str, slowest_s: float, fails: float = 0.0) -> Act:
    """A worker of `queue`; some of what it gets `fails`."""

    def act(me: Person) -> None:
        status, message = me.ask("GET", f"/consume?queue={queue}&wait_ms=2000")
        if status != 200:
            me.pause(0.1, 0.3)
            return
        me.pause(slowest_s / 4, slowest_s)
        settled = {"message_id": message["id"], "receipt": message["receipt"]}
        is_bad = me.chance.random() < fails
        me.ask("POST", "/nack" if is_bad else "/ack", settled)

    return act


# --- cache ----------------------------------------------------------------------------------------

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


def looks_up(me: Person) -> None:
    """Asks any node for the weather of a city; some cities are asked for more."""
    me.move()
    city = CITIES[int(len(CITIES) * me.chance.random() ** 2)]
    status, _ = me.ask("GET", f"/read?key=weather/{city}")
    if status == 404:
        measures(me, city)
    me.pause(0.1, 0.5)


def measures(me: Person, city: str = "") -> None:
    """Writes the weather of a city, on any node."""
    me.move()
    city = city or CITIES[int(len(CITIES) * me.chance.random() ** 2)]
    weather = {"celsius": me.chance.randint(24, 34), "rain": me.chance.random() < 0.4}
    me.ask("POST", "/write", {"key": f"weather/{city}", "value": weather})
    me.pause(0.3, 1.5)


# --- secure store ---------------------------------------------------------------------------------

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


def sets_up(me: Person) -> None:
    """Once: roles, and a first value of each secret."""
    for role, rules in ROLES.items():
        me.ask("PUT", f"/policies/{role}", {"rules": rules}, ADMIN)
    for key in SECRETS:
        renews(me, key)


def renews(me: Person, key: str) -> None:
    """A new value of one secret."""
    value = f"{me.chance.getrandbits(64):016x}"
    me.ask("POST", "/set", {"key": key, "value": value}, ADMIN)


def rotates(me: Person) -> None:
    """Changes a secret now and then."""
    me.pause(2, 6)
    renews(me, me.chance.choice(SECRETS))


def fetches(me: Person) -> None:
    """A program that needs its secrets; now and then it wants to write, and may not."""
    me.move()
    key = me.chance.choice(SECRETS)
    if me.chance.random() < 0.1:
        me.ask("POST", "/set", {"key": key, "value": "mine"}, USER)
    else:
        me.ask("GET", f"/get?key={quote(key, safe='/')}", None, USER)
    me.pause(0.5, 2)


# --- all of them ----------------------------------------------------------------------------------


@dataclass(frozen=True)
class Shift:
    """Who works on a service: `first` once, then each of `people` for as long as it lasts."""

    first: Act | None
    people: dict[str, Act]


SHIFTS = {
    "lock": Shift(
        None,
        dict.fromkeys(("anna", "budi", "citra", "dewi", "eko"), works_alone)
        | dict.fromkeys(("fajar", "gita", "hadi"), reads_together),
    ),
    "queue": Shift(
        opens_the_shop,
        {
            "guest-1": orders,
            "guest-2": orders,
            "cook-1": serves("orders", 0.8),
            "cook-2": serves("orders", 0.8),
            "bank": serves("payments", 0.4, fails=0.3),
            "postman": serves("emails", 1.0),
        },
    ),
    "cache": Shift(
        None,
        dict.fromkeys(("reader-1", "reader-2", "reader-3"), looks_up) | {"station": measures},
    ),
    "secure": Shift(sets_up, {"operator": rotates, "shop": fetches, "mailer": fetches}),
}


def _work(me: Person, first: Act | None, act: Act, stopped: threading.Event) -> None:
    """Until it is time to stop, also over a node that is away for a while."""
    while not stopped.is_set():
        try:
            if first is not None:
                first(me)
                first = None
            act(me)
        except Gone:
            me.move()
            stopped.wait(1)


def begin(service: Service, stopped: threading.Event) -> None:
    """Let everybody work on the running nodes of `service`, in threads that end with us."""
    urls = [node.url for node in running(service)]
    shift = SHIFTS[service.name]
    first = shift.first
    for name, act in shift.people.items():
        me = Person(name, urls, stopped)
        threading.Thread(target=_work, args=(me, first, act, stopped), daemon=True).start()
        first = None


def main(argv: list[str]) -> int:
    services = chosen(argv[0] if argv else "all")
    if services is None:
        sys.stderr.write("usage: users.py [all|lock|queue|cache|secure] [SECONDS]\n")
        return 2
    stopped = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: stopped.set())
    say("\nPeople are at work now. Look at")
    for service in services:
        nodes = running(service)
        if nodes:
            say(f"  {service.name:7} {nodes[0].url}/")
            begin(service, stopped)
    say("Ctrl-C sends them home.")
    until = time.monotonic() + float(argv[1]) if len(argv) > 1 else None
    while not stopped.wait(0.5):  # (on Windows a longer wait would hear no Ctrl-C)
        if until is not None and time.monotonic() >= until:
            stopped.set()
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
