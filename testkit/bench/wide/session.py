"""The connections to one node, through each interface."""

import asyncio
import json
import os
import re
import secrets
import sys
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack, closing
from importlib import import_module
from pathlib import Path
from typing import Any, Final, Self
from urllib.parse import quote, urlencode

import msgspec

from testkit.bench.servers import IMPORT_PATHS, import_service
from testkit.cluster import Cluster, Reply, forked
from testkit.fixtures.services import LAYOUTS, TOKEN

# The interfaces that need a package besides the services' own requirements.
PACKAGES: Final = {"sqs": "boto3", "sns": "boto3", "vault": "hvac", "django": "django"}
TIMEOUT_S: Final = 60
NEAR_CAPACITY: Final = 10_000
COMMAND_SCRIPT: Final = Path(__file__).with_name("measured_command.py")


class CallFailed(Exception):
    """A request has received an error, or a command has exited with one."""


class Session(AsyncExitStack):
    """One client of each interface, all of which close when the session's block ends.

    Attributes:
        cluster: The cluster, which has a single node.
        admin: An asyncio client that no measured call uses.
        traces_commands: Whether commands trace their memory, which slows them down.
        command_cpu_s: The CPU time of all commands so far, without their startup.
        command_peak_bytes: The peak of the last command's traced memory.
    """

    def __init__(self, layout: str, cluster: Cluster) -> None:
        super().__init__()
        self._layout = LAYOUTS[layout]
        self._clients: dict[str, Any] = {}
        self._http = self.enter_context(closing(cluster.client(0)))
        self.cluster = cluster
        self.admin: Any = None
        self.traces_commands = False
        self.command_cpu_s = 0.0
        self.command_peak_bytes = 0

    async def __aenter__(self) -> Self:
        self.admin = await self.open_client("asyncio", self)
        return self

    async def get_client(self, interface: str) -> Any:
        """Return the session's client for an interface."""
        if interface not in self._clients:
            self._clients[interface] = await self.open_client(interface, self)
        return self._clients[interface]

    async def open_client(self, interface: str, stack: AsyncExitStack, token: str = TOKEN) -> Any:
        """Return a new client that closes with `stack`, or None for HTTP and the commands."""
        url, certificate = self.cluster.url(0), self.cluster.root / "server.crt"
        match interface:
            case "http" | "command":
                return None
            case "asyncio" | "blocking" | "near":
                package = self._layout.package
                module = import_service(package + ".blocking" * (interface == "blocking"))
                if interface == "near":
                    client = module.CacheClient(url, capacity=NEAR_CAPACITY)
                elif token != TOKEN:
                    client = module.SecureClient(url, token, trust=module.Trust(cert=[certificate]))
                else:
                    client = self._layout.client(module, [url], self.cluster.root)
                if interface == "blocking":
                    return stack.enter_context(client)
                return await stack.enter_async_context(client)
            case "sqs" | "sns":
                # With these settings, boto3 contacts only the node, and reports the first error.
                config = import_module("botocore.config").Config(
                    defaults_mode="legacy", proxies={}, retries={"max_attempts": 0}
                )
                keys = {"aws_access_key_id": "bench", "aws_secret_access_key": "bench"}
                client = import_module("boto3").client(
                    interface, "us-east-1", endpoint_url=url, config=config, **keys
                )
                return stack.enter_context(closing(client))
            case "vault":
                session = stack.enter_context(import_module("requests").Session())
                session.trust_env, session.verify = False, str(certificate)
                return import_module("hvac").Client(url, token, session=session)
            case "django":
                settings = import_module("django.conf").settings
                if not settings.configured:
                    settings.configure(SECRET_KEY=secrets.token_hex())
                backend = import_service("mesi_cache.django").ClientCache([url], {})
                # Django calls `close` after every request, so that method leaves the cache open.
                stack.push_async_callback(asyncio.to_thread, backend._web_cache.cache.close)
                return backend
            case _:
                raise ValueError(f"there is no interface {interface}")

    async def request(
        self, route: str, content: bytes | None, fields: Mapping[str, Any], token: str
    ) -> Any:
        """Send a request, and return its decoded JSON response, or else the response's bytes.

        Args:
            route: The method and the path template, such as "GET /queues/{queue}".
            content: A raw body.
            fields: The parameters of the path. The remaining ones form the JSON body, or the query
                if the method is GET or the body is raw.
            token: The token, which only the store receives.

        Raises:
            CallFailed: The request has failed.
        """
        method, path = route.split()
        fields = dict(fields)
        path = re.sub(r"\{(\w+)\}", lambda match: quote(fields.pop(match[1]), safe=""), path)
        if fields and (method == "GET" or content is not None):
            path += f"?{urlencode(fields)}"
        elif fields:
            content = msgspec.json.encode(fields)
        headers = {"Authorization": f"Bearer {token}"} if self._layout.name == "secure" else None
        reply = await self._http.request(
            method, path, body=content, headers=headers, timeout_s=TIMEOUT_S
        )
        if not isinstance(reply, Reply) or reply.status >= 300:
            raise CallFailed(f"{route}: {reply.text[:500] if isinstance(reply, Reply) else reply}")
        is_json = reply.body and "json" in reply.headers.get("content-type", "")
        return reply.json if is_json else reply.body

    def run(self, arguments: Sequence[str], stdin: str, token: str) -> str:
        """Run a command in the cluster's directory, record its usage, and return its output.

        Raises:
            CallFailed: The exit code is not 0.
        """
        root, package = self.cluster.root, self._layout.package
        (root / "stdin").write_text(stdin)
        env = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": os.pathsep.join(IMPORT_PATHS),
            "PYTHON_MEASURED_PACKAGE": package,  # With this prefix, it selects the fork server.
            "TRACE_MEMORY": "1" * self.traces_commands,
            f"{package.upper()}_URL": self.cluster.url(0),
            **({"SECURE_STORE_TOKEN": token} if package == "secure_store" else {}),
        }
        with (root / "output").open("wb") as output:
            process = forked.start(
                [sys.executable, str(COMMAND_SCRIPT), *arguments], output, root, env
            )
        assert process, "this system cannot run the fork server"
        try:
            code = process.wait(TIMEOUT_S)
        finally:
            process.kill()
        text = (root / "output").read_text()
        if code:
            raise CallFailed(f"{arguments[0]} exited with {code}: {text[-500:]}")
        cpu_s, self.command_peak_bytes = json.loads((root / "usage").read_bytes())
        (root / "usage").unlink()
        self.command_cpu_s += cpu_s
        return text
