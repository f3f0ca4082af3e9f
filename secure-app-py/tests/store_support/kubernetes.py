"""A real Kubernetes API server with RBAC, as an issuer of service account tokens."""

import json
import secrets
import shutil
import ssl
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from store_support.cluster import DEADLINE_S
from store_support.hashicorp import running_program
from store_support.jwt_issuer import AUDIENCE, signer
from testkit.cluster import until_blocking
from testkit.cluster.ports import free_port

CLUSTER_KEY = signer("kubernetes", "RS256")
API_SERVER, ETCD = shutil.which("kube-apiserver"), shutil.which("etcd")
needs_kubernetes = pytest.mark.skipif(
    not (API_SERVER and ETCD), reason="kube-apiserver or etcd is not installed"
)


class Kubernetes:
    """An administrator's client for the API server."""

    def __init__(self, home: Path) -> None:
        self.port = free_port()
        self.url = f"https://127.0.0.1:{self.port}"
        self.admin_token = secrets.token_hex()
        self.certificates = home / "apiserver.crt"  # The server creates it, including its CA.

    def send(self, method: str, path: str, body: Any = None) -> bytes:
        """Send one request and return the response's body. Raise `OSError` unless it succeeds."""
        context = ssl.create_default_context(cafile=self.certificates)
        headers = {"Authorization": f"Bearer {self.admin_token}"}
        connection = HTTPSConnection("127.0.0.1", self.port, context=context, timeout=DEADLINE_S)
        with closing(connection):
            connection.request(method, path, body and json.dumps(body), headers)
            response = connection.getresponse()
            if response.status >= 300:
                raise OSError(f"{method} {path}: {response.status} {response.read()!r}")
            return response.read()

    def is_ready(self) -> bool:
        """Return whether the server has started and has created its default roles."""
        try:
            return self.send("GET", "/readyz") == b"ok"
        except OSError:
            return False

    def create_accounts(self, namespace: str, *names: str) -> None:
        """Create a namespace with service accounts."""
        self.send("POST", "/api/v1/namespaces", {"metadata": {"name": namespace}})
        for name in names:
            path = f"/api/v1/namespaces/{namespace}/serviceaccounts"
            self.send("POST", path, {"metadata": {"name": name}})

    def grant(self, cluster_role: str, group: str) -> None:
        """Bind a cluster role to a group."""
        binding = {
            "metadata": {"generateName": "test-"},
            "roleRef": {"kind": "ClusterRole", "name": cluster_role},
            "subjects": [{"kind": "Group", "name": group}],
        }
        self.send("POST", "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding)

    def token(self, namespace: str = "shop", name: str = "web", audience: str = AUDIENCE) -> str:
        """Return a JWT from the TokenRequest API, which a kubelet uses for projected tokens."""
        path = f"/api/v1/namespaces/{namespace}/serviceaccounts/{name}/token"
        response = self.send("POST", path, {"spec": {"audiences": [audience]}})
        return json.loads(response)["status"]["token"]


@contextmanager
def running_kubernetes(home: Path) -> Iterator[Kubernetes]:
    """Run etcd and the API server on loopback ports."""
    cluster = Kubernetes(home)
    key = CLUSTER_KEY.private_key
    (home / "signing.key").write_bytes(
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    )
    (home / "tokens.csv").write_text(f"{cluster.admin_token},admin,admin,system:masters\n")
    (home / "etcd").mkdir()
    client_url, peer_url = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    etcd_options = (
        f"--listen-client-urls={client_url}",
        f"--advertise-client-urls={client_url}",
        f"--listen-peer-urls={peer_url}",
        f"--initial-advertise-peer-urls={peer_url}",
        f"--initial-cluster=default={peer_url}",
    )
    server_options = (
        f"--etcd-servers={client_url}",
        "--bind-address=127.0.0.1",
        "--advertise-address=127.0.0.1",
        "--endpoint-reconciler-type=none",  # The default one rejects a loopback address.
        f"--secure-port={cluster.port}",
        "--cert-dir=.",
        "--authorization-mode=RBAC",
        "--token-auth-file=tokens.csv",
        f"--service-account-issuer={cluster.url}",
        "--service-account-key-file=signing.key",
        "--service-account-signing-key-file=signing.key",
    )
    with (
        running_program(home / "etcd", ETCD, *etcd_options),
        running_program(home, API_SERVER, *server_options),
    ):
        until_blocking(cluster.is_ready, timeout_s=120, poll_s=0.2)
        yield cluster
