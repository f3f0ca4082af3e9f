"""A load test of all four services for Locust. A wrong response counts as a failure.

    python -m locust -f recipes/locustfile.py
    python -m locust -f recipes/locustfile.py QueueUser --host "URL,URL,URL"

The first command tests the clusters of scripts/start.sh, and the second one tests a single service
on the given nodes. A token is read from the service's usual variable, such as SECURE_STORE_TOKEN.

Each simulated user has its own lock, queue or key, so it knows what every response must contain.
"""

import os
import time
from itertools import count
from typing import Any
from urllib.parse import urlsplit
from uuid import uuid4

from locust import User, task
from locust.contrib.fasthttp import FastHttpSession
from locust.exception import RescheduleTask

PORT_BASE = int(os.environ.get("PORT_BASE", "8000"))
TIMEOUT_S = 5.0
PAUSE_AFTER_FAILURE_S = 0.2
AVOID_FAILED_NODE_S = 10.0
TTL_MS = 60_000  # Whatever a user leaves behind expires after this time.
user_numbers = count()


def local_urls(scheme: str, port_offset: int, node_count: int) -> str:
    """Return the URLs of a cluster that scripts/start.sh has started together with the others."""
    first_port = PORT_BASE + port_offset
    return ",".join(f"{scheme}://127.0.0.1:{first_port + index}" for index in range(node_count))


class ClusterUser(User):
    """A user that checks responses, follows the leader, and leaves a node that fails."""

    abstract = True
    token = ""

    def on_start(self) -> None:
        """Spread the users over the nodes."""
        self.urls = [url.strip().rstrip("/") for url in str(self.host).split(",")]
        self.position = next(user_numbers)
        self.sessions: dict[str, FastHttpSession] = {}
        self.avoid_until_s: dict[str, float] = {}
        self.start_over()

    def start_over(self) -> None:
        """Use another node and a new name, because a failed request may have taken effect."""
        self.name = f"locust-{uuid4().hex}"
        self.use_next_node()

    def use_next_node(self) -> None:
        """Send further requests to the next node of `--host` that has not failed recently."""
        now_s = time.monotonic()
        urls = [url for url in self.urls if self.avoid_until_s.get(url, 0) <= now_s] or self.urls
        self.position += 1
        self.url = urls[self.position % len(urls)]

    def session(self) -> FastHttpSession:
        """Return the connection to the current node."""
        if self.url not in self.sessions:
            self.sessions[self.url] = FastHttpSession(
                self.url,
                self.environment.events.request,
                self,
                # Only a node on this machine may have a self-signed certificate.
                insecure=urlsplit(self.url).hostname in ("127.0.0.1", "::1", "localhost"),
                headers={"Authorization": f"Bearer {self.token}"} if self.token else None,
                connection_timeout=TIMEOUT_S,
                network_timeout=TIMEOUT_S,
            )
        return self.sessions[self.url]

    def call(self, path: str, body: dict[str, object] | None = None, /, **expected: object) -> Any:
        """Send a GET request, or a POST request with a body, and return the response's JSON.

        Unless the response has the `expected` fields, record a failure and end the current task.
        """
        for may_redirect in (True, False):
            with self.session().request(
                "GET" if body is None else "POST",
                path,
                name=path.partition("?")[0],
                json=body,
                allow_redirects=False,
                catch_response=True,
            ) as response:
                fields = parse_object(response)
                leader = fields.get("leader") or fields.get("primary")
                if may_redirect and response.status_code in (307, 421) and leader:
                    self.url = leader
                    response.request_meta["name"] = "redirect to the leader"
                    response.success()
                    continue
                problem = find_problem(response, fields, expected)
                if problem is None:
                    return fields
                response.failure(problem)
                break
        self.avoid_until_s[self.url] = time.monotonic() + AVOID_FAILED_NODE_S
        self.start_over()
        time.sleep(PAUSE_AFTER_FAILURE_S)
        raise RescheduleTask


def parse_object(response: Any) -> dict[str, Any]:
    """Return the JSON object in a response. Any other body has no fields."""
    try:
        fields = response.json() if response.text else None
    except ValueError:
        return {}
    return fields if isinstance(fields, dict) else {}


def find_problem(response: Any, fields: dict[str, Any], expected: dict[str, object]) -> str | None:
    """Describe what is wrong with a response. Locust groups the failures that have equal texts."""
    if not response.status_code:
        return f"no response: {type(response.error).__name__}"
    if response.status_code not in (200, 201):
        return f"status {response.status_code}: {fields.get('error', 'unexpected')}"
    wrong_names = [name for name, value in expected.items() if fields.get(name) != value]
    return f"wrong {' and '.join(wrong_names)}" if wrong_names else None


class LockUser(ClusterUser):
    """A client of the lock manager."""

    host = local_urls("http", 0, 3)
    token = os.environ.get("LOCK_MANAGER_TOKEN", "")

    @task
    def acquire_and_release(self) -> None:
        """Acquire an exclusive lock, and release it."""
        lock = {"lock_name": self.name, "client_id": self.name}
        self.call("/acquire", {**lock, "ttl_ms": TTL_MS}, status="acquired", **lock)
        self.call("/release", {**lock}, status="released", **lock)


class QueueUser(ClusterUser):
    """A producer and consumer of the message queue."""

    host = local_urls("http", 100, 3)
    token = os.environ.get("MESSAGE_QUEUE_TOKEN", "")

    @task
    def produce_consume_and_ack(self) -> None:
        """Send a message, receive the same message, and acknowledge it."""
        text = uuid4().hex
        message = {"queue": self.name, "body": text, "ttl_ms": TTL_MS}
        message_id = self.call("/produce", message, status="created").get("id")
        self.call(f"/consume?queue={self.name}&wait_ms=1000", id=message_id, body=text)
        self.call("/ack", {"message_id": message_id}, status="acknowledged")


class CacheUser(ClusterUser):
    """A client of the cache."""

    host = local_urls("http", 200, 3)
    token = os.environ.get("MESI_CACHE_TOKEN", "")

    @task
    def write_and_read(self) -> None:
        """Write on one node, and read on each node in turn. None may return a stale copy."""
        value = uuid4().hex
        self.call("/write", {"key": self.name, "value": value, "ttl_ms": TTL_MS}, status="ok")
        for _ in range(6):
            self.use_next_node()
            self.call(f"/read?key={self.name}", value=value)


class StoreUser(ClusterUser):
    """A client of the secure store."""

    host = local_urls("https", 300, 2)
    token = os.environ.get("SECURE_STORE_TOKEN", "token-admin-123")

    @task
    def set_and_get(self) -> None:
        """Store a secret, and read it back."""
        value = uuid4().hex
        self.call("/set", {"key": self.name, "value": value, "ttl_ms": TTL_MS}, status="ok")
        self.call(f"/get?key={self.name}", value=value)
