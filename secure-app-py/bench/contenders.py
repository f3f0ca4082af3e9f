"""The systems under test: the secure store, a bare aiohttp TLS server (the floor) and etcd."""

from __future__ import annotations

import base64
import json
import shutil
import socket
import ssl
import subprocess
import sys
import time
import urllib.request
from itertools import count
from os import getpid
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
MAIN = HERE.parent / "main.py"
VALUE = "x" * 100
_ports = count(21_000 + getpid() % 5_000)


def free_port() -> int:
    """Return an unused port below the ephemeral range."""
    while True:
        port = next(_ports)
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        return port


def create_certificate(directory: Path) -> None:
    """Create the P-256 certificate that all contenders use, with the store's `cert` command."""
    subprocess.run(
        [sys.executable, str(MAIN), "cert", "--host", "localhost", "--host", "127.0.0.1"],
        cwd=directory,
        check=True,
        capture_output=True,
    )


class Contender:
    """A system under test. It runs in a directory that contains `server.crt` and `server.key`."""

    name = ""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.port = free_port()
        self.processes: list[subprocess.Popen[bytes]] = []

    @property
    def pids(self) -> list[int]:
        """The IDs of the system's processes."""
        return [process.pid for process in self.processes]

    def start(self) -> None:
        """Start the system and wait until it serves requests."""
        raise NotImplementedError

    def build_get_request(self, number: int) -> bytes:
        """Return the raw HTTP request that reads key `number`."""
        raise NotImplementedError

    def build_set_request(self, number: int) -> bytes | None:
        """Return the raw HTTP request that writes key `number`, or None if there are no writes."""
        raise NotImplementedError

    def build_health_request(self) -> bytes:
        """Return the cheapest possible request, for measuring new connections."""
        return b"GET /healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"

    def launch(self, *command: str) -> None:
        """Start a process that belongs to this system."""
        with (self.directory / f"{self.name.split()[0]}.log").open("ab") as log:
            self.processes.append(
                subprocess.Popen(command, cwd=self.directory, stdout=log, stderr=log)
            )

    def stop(self) -> None:
        """Terminate all processes."""
        for process in self.processes:
            process.terminate()
        for process in self.processes:
            process.wait(10)
        self.processes.clear()


def wait_for_success(port: int, path: str = "/healthz", seconds: float = 30.0) -> None:
    """Wait until a GET request for `path` succeeds."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    tls.verify_mode = ssl.CERT_NONE
    deadline = time.monotonic() + seconds
    while True:
        try:
            with urllib.request.urlopen(f"https://127.0.0.1:{port}{path}", timeout=2, context=tls):
                return
        except OSError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.05)


class SecureStore(Contender):
    """A primary and a replica with the default settings. The result tables label them "ours".

    `disabled_part` names a component that `parts_node.py` disables. With "replication", only the
    primary is started.
    """

    name = "ours"

    def __init__(self, directory: Path, disabled_part: str = "") -> None:
        super().__init__(directory)
        self.disabled_part = disabled_part
        self.replica_port = free_port()
        self.extra_flags: list[str] = []

    @property
    def urls(self) -> list[str]:
        """The URLs of the primary and the replica."""
        return [f"https://127.0.0.1:{port}" for port in (self.port, self.replica_port)]

    def start(self) -> None:
        """Start the nodes and wait until the primary is ready."""
        main = (
            [str(MAIN)]
            if not self.disabled_part
            else [str(HERE / "parts_node.py"), self.disabled_part]
        )
        primary_flags = [f"--id=A{self.port}", f"--addr=127.0.0.1:{self.port}"]
        if self.disabled_part != "replication":
            primary_flags.append(f"--replica={self.urls[1]}")
        self.launch(sys.executable, *main, *primary_flags, *self.extra_flags)
        wait_for_success(self.port)
        if self.disabled_part != "replication":
            replica_flags = [f"--id=B{self.port}", f"--addr=127.0.0.1:{self.replica_port}"]
            self.launch(sys.executable, *main, *replica_flags, *self.extra_flags)
            wait_for_success(self.replica_port)
        wait_for_success(self.port, "/readyz")
        # Let the replication link open. Without a replica, let the primary stop waiting for it.
        time.sleep(1.2)

    def build_get_request(self, number: int) -> bytes:
        """Return a request for `/get`."""
        return (
            f"GET /get?key=bench-{number} HTTP/1.1\r\nHost: x\r\n"
            "Authorization: Bearer token-admin-123\r\n\r\n"
        ).encode()

    def build_set_request(self, number: int) -> bytes:
        """Return a request for `/set`."""
        body = json.dumps({"key": f"bench-{number}", "value": VALUE}).encode()
        return (
            f"POST /set HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer token-admin-123\r\n"
            f"Content-Length: {len(body)}\r\n\r\n"
        ).encode() + body


class WitnessedStore(SecureStore):
    """A primary and a replica that fail over automatically."""

    name = "witness"

    def start(self) -> None:
        """Start the witness and the nodes. The primary is the first of `processes`."""
        port = free_port()
        flags = [f"--addr=127.0.0.1:{port}", f"--data_dir=witness{port}"]
        self.launch(sys.executable, str(MAIN), "witness", *flags)
        self.extra_flags = [f"--witness=https://127.0.0.1:{port}"]
        super().start()
        self.processes.append(self.processes.pop(0))


class Floor(Contender):
    """An aiohttp server that returns a constant, without auditing, authorization or storage."""

    name = "floor"

    def start(self) -> None:
        """Start the server."""
        self.launch(sys.executable, str(HERE / "floor_tls.py"), str(self.port), VALUE)
        wait_for_success(self.port)

    def build_get_request(self, number: int) -> bytes:
        """Return the same request as for the secure store."""
        return (
            f"GET /get?key=bench-{number} HTTP/1.1\r\nHost: x\r\n"
            "Authorization: Bearer token-admin-123\r\n\r\n"
        ).encode()

    def build_set_request(self, number: int) -> None:
        """Return None, because the floor stores nothing."""


class Etcd(Contender):
    """Two etcd members with TLS, authentication and durable defaults, used through the gateway."""

    name = "etcd"

    @staticmethod
    def is_installed() -> bool:
        """Return whether etcd is on the path."""
        return shutil.which("etcd") is not None

    def start(self) -> None:
        """Start both members and enable authentication."""
        self._client_ports = [self.port, free_port()]
        peers = [free_port(), free_port()]
        cluster = ",".join(f"n{i}=https://127.0.0.1:{port}" for i, port in enumerate(peers))
        files = [str(self.directory / "server.crt"), str(self.directory / "server.key")]
        for i in (0, 1):
            client, peer = (
                f"https://127.0.0.1:{self._client_ports[i]}",
                f"https://127.0.0.1:{peers[i]}",
            )
            self.launch(
                "etcd",
                "--name",
                f"n{i}",
                "--data-dir",
                str(self.directory / f"etcd{i}"),
                "--listen-client-urls",
                client,
                "--advertise-client-urls",
                client,
                "--cert-file",
                files[0],
                "--key-file",
                files[1],
                "--listen-peer-urls",
                peer,
                "--initial-advertise-peer-urls",
                peer,
                "--peer-cert-file",
                files[0],
                "--peer-key-file",
                files[1],
                "--peer-trusted-ca-file",
                files[0],
                "--initial-cluster",
                cluster,
                "--logger",
                "zap",
                "--log-outputs",
                "stderr",
            )
        for port in self._client_ports:
            wait_for_success(port, "/health")
        self._enable_auth()

    def _enable_auth(self) -> None:
        leader_port = self._find_leader_port()
        for path, body in (
            ("user/add", {"name": "root", "password": "pw"}),
            ("user/grant", {"user": "root", "role": "root"}),
            ("user/add", {"name": "u", "password": "pw"}),
            ("role/add", {"name": "r"}),
            (
                "role/grant",
                {
                    "name": "r",
                    "perm": {"permType": "READWRITE", "key": _b64("k"), "range_end": _b64("l")},
                },
            ),
            ("user/grant", {"user": "u", "role": "r"}),
            ("enable", {}),
        ):
            self._call(leader_port, f"auth/{path}", body)
        response = self._call(leader_port, "auth/authenticate", {"name": "u", "password": "pw"})
        self._token = response["token"]
        self.port = leader_port

    def _find_leader_port(self) -> int:
        deadline = time.monotonic() + 20
        while time.monotonic() < deadline:
            for port in self._client_ports:
                status = self._call(port, "maintenance/status", {})
                if status.get("leader") == status["header"]["member_id"]:
                    return port
            time.sleep(0.1)
        raise TimeoutError("etcd has no leader")

    def _call(self, port: int, path: str, body: dict[str, Any]) -> Any:
        tls = ssl.create_default_context()
        tls.check_hostname = False
        tls.verify_mode = ssl.CERT_NONE
        request = urllib.request.Request(
            f"https://127.0.0.1:{port}/v3/{path}", json.dumps(body).encode()
        )
        with urllib.request.urlopen(request, timeout=10, context=tls) as response:  # noqa: S310 - always https
            return json.load(response)

    def _encode_post(self, path: str, body: dict[str, str]) -> bytes:
        raw = json.dumps(body).encode()
        return (
            f"POST /v3/kv/{path} HTTP/1.1\r\nHost: x\r\nAuthorization: {self._token}\r\n"
            f"Content-Type: application/json\r\nContent-Length: {len(raw)}\r\n\r\n"
        ).encode() + raw

    def build_get_request(self, number: int) -> bytes:
        """Return a range request."""
        return self._encode_post("range", {"key": _b64(f"k{number}")})

    def build_set_request(self, number: int) -> bytes:
        """Return a put request."""
        return self._encode_post("put", {"key": _b64(f"k{number}"), "value": _b64(VALUE)})

    def build_health_request(self) -> bytes:
        """Return a request for etcd's health endpoint."""
        return b"GET /health HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"


def _b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()
