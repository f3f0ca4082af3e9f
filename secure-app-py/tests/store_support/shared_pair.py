"""A running pair with the clients and commands through which users reach it."""

import json
import os
import ssl
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock
from urllib.parse import urlsplit

from click.testing import CliRunner, Result

from secure_store.blocking import SecureClient, Trust
from secure_store.cli.main import main
from secure_store.vendor.nodekit.cli import subprocesses
from secure_store.vendor.nodekit.system import process
from store_support.cluster import DEADLINE_S, running_pair
from testkit.cluster import Cluster

ADMIN_TOKEN, USER_TOKEN = "token-admin-123", "token-user-ABC"


class HttpResult(NamedTuple):
    """The status and the decoded body of a response."""

    status: int
    json: Any


@dataclass(frozen=True)
class Store:
    """Access to a running pair. Everything uses the admin token unless a test passes another."""

    cluster: Cluster

    @property
    def certificate(self) -> Path:
        """The certificate of both nodes."""
        return self.cluster.root / "server.crt"

    def client(self, token: str | None = ADMIN_TOKEN) -> SecureClient:
        """Return a blocking client for both nodes."""
        urls = [self.cluster.url(0), self.cluster.url(1)]
        return SecureClient(urls, token, tls=Trust(cert=[self.certificate]), timeout=DEADLINE_S)

    def send(
        self, method: str, path: str, body: Any = None, token: str = ADMIN_TOKEN, node: int = 0
    ) -> HttpResult:
        """Send one request without retries. A body other than bytes is encoded as JSON."""
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        context = ssl.create_default_context(cafile=self.certificate)
        address = urlsplit(self.cluster.url(node)).netloc
        connection = HTTPSConnection(address, context=context, timeout=3 * DEADLINE_S)
        try:
            connection.request(
                method, path, data, {"Authorization": f"Bearer {token}"} if token else {}
            )
            response = connection.getresponse()
            return HttpResult(response.status, json.loads(response.read() or b"null"))
        finally:
            connection.close()

    def token_for(self, role: str, *rules: Mapping[str, Any]) -> str:
        """Define a role, and return a new token that has it."""
        assert self.send("PUT", f"/policies/{role}", {"rules": rules}).status == 200
        return self.send("POST", "/tokens", {"roles": [role]}).json["token"]

    def audit_entries(self, search: str) -> list[dict[str, Any]]:
        """Return the primary's audit entries that contain `search`, newest first."""
        # A denial is durable before its response, and so are all earlier entries.
        assert self.send("GET", "/audit", token=USER_TOKEN).status == 403
        return self.send("GET", f"/audit?limit=1000&search={search}").json["entries"]

    def variables(self, token: str = ADMIN_TOKEN) -> dict[str, str]:
        """Return the environment variables that configure the `secure-store` command."""
        return {
            "SECURE_STORE_URL": f"{self.cluster.url(0)},{self.cluster.url(1)}",
            "SECURE_STORE_CERT": str(self.certificate),
            "SECURE_STORE_TOKEN": token,
        }

    def command(self, *args: str | Path, stdin: bytes = b"", token: str = ADMIN_TOKEN) -> Result:
        """Run `secure-store` in this process."""
        # The command sets `process.program`, which would leak into other tests.
        with mock.patch.object(process, "program", "secure-store"):
            return CliRunner().invoke(
                main, list(map(str, args)), stdin, self.variables(token), catch_exceptions=False
            )

    def run_variables(self, *options: str, token: str = ADMIN_TOKEN) -> dict[str, str] | Result:
        """Return the variables that `run` adds, or the failed command if it starts no program."""
        with mock.patch.object(subprocesses, "replace_process") as replace_process:
            result = self.command("run", *options, "--", "program", token=token)
        if not replace_process.called:
            return result
        inherited = os.environ.keys() | {"SECURE_STORE_URL", "SECURE_STORE_CERT"}
        environment = replace_process.call_args.args[1]
        return {name: value for name, value in environment.items() if name not in inherited}


@contextmanager
def running_store(root: Path, *flags: str) -> Iterator[Store]:
    """Run a pair for a module-scoped fixture."""
    with running_pair(root, *flags) as cluster:
        yield Store(cluster)
