"""A JWT issuer for tests: signing keys, typical claims, and a server that publishes the keys."""

import json
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import Any

import jwt
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

AUDIENCE = "https://store.example"
SUBJECT = "repo:acme/shop:ref:refs/heads/main"
# The JWT roles that accept `Signer.sign()` and `Signer.sign(**pod_claims())`.
ROLE = {
    "role_type": "jwt",
    "user_claim": "sub",
    "bound_audiences": [AUDIENCE],
    "bound_subject": SUBJECT,
    "token_policies": ["user"],
}
POD_ROLE = {
    "audience": AUDIENCE,
    "bound_service_account_names": ["web"],
    "bound_service_account_namespaces": ["shop"],
    "token_policies": ["user"],
}
_CURVES = {"ES256": ec.SECP256R1(), "ES384": ec.SECP384R1(), "ES512": ec.SECP521R1()}


@dataclass(frozen=True)
class Signer:
    """One of an issuer's keys."""

    key_id: str
    algorithm: str
    private_key: Any

    @property
    def key(self) -> jwt.Key:
        """The private key, bound to the algorithm."""
        return jwt.Key.load(self.private_key, self.algorithm)

    @property
    def pem(self) -> str:
        """The public key in PEM format."""
        key_format = serialization.PublicFormat.SubjectPublicKeyInfo
        public_key = self.private_key.public_key()
        return public_key.public_bytes(serialization.Encoding.PEM, key_format).decode()

    @property
    def jwk(self) -> dict[str, Any]:
        """The public key as a member of a key set."""
        algorithm = jwt.get_algorithm_by_name(self.algorithm)
        members = algorithm.to_jwk(self.private_key.public_key(), as_dict=True)
        return {**members, "kid": self.key_id, "alg": self.algorithm, "use": "sig"}

    def sign(self, header: dict[str, Any] | None = None, **claims: Any) -> str:
        """Return a JWT that is valid for an hour. None omits a claim or a header parameter."""
        claims = {"aud": AUDIENCE, "sub": SUBJECT, "exp": int(time.time()) + 3600, **claims}
        payload = json.dumps(_without_none(claims)).encode()
        header = _without_none({"kid": self.key_id, **(header or {})})
        return jwt.PyJWS().encode(payload, self.key, headers=header)


def _without_none(fields: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


def signer(key_id: str = "first", algorithm: str = "ES256") -> Signer:
    """Return a random key, which is the same for the same arguments."""
    return _generate(key_id, algorithm)


@cache
def _generate(key_id: str, algorithm: str) -> Signer:
    if algorithm in _CURVES:
        return Signer(key_id, algorithm, ec.generate_private_key(_CURVES[algorithm]))
    if algorithm == "EdDSA":
        return Signer(key_id, algorithm, ed25519.Ed25519PrivateKey.generate())
    return Signer(key_id, algorithm, rsa.generate_private_key(65537, 2048))


def pod_claims(namespace: str = "shop", name: str = "web") -> dict[str, Any]:
    """Return the claims that identify a Kubernetes service account."""
    return {
        "sub": f"system:serviceaccount:{namespace}:{name}",
        "kubernetes.io": {"namespace": namespace, "serviceaccount": {"name": name, "uid": "1f3a"}},
    }


@dataclass
class Issuer:
    """The state of a running issuer, which a test may change."""

    url: str = ""
    signers: list[Signer] = field(default_factory=lambda: [signer()])
    # The status, the headers and the body that replace the normal response for a path.
    overrides: dict[str, tuple[int, dict[str, str], bytes]] = field(default_factory=dict)
    # The path and the `Authorization` header of each request.
    requests: list[tuple[str, str | None]] = field(default_factory=list)

    def respond(self, path: str) -> tuple[int, dict[str, str], bytes]:
        """Return the discovery document, or the key set for any other path."""
        document: dict[str, Any] = {"keys": [each.jwk for each in self.signers]}
        if path == "/.well-known/openid-configuration":
            document = {"issuer": self.url, "jwks_uri": f"{self.url}/jwks"}
        headers = {"Content-Type": "application/json"}
        return self.overrides.get(path, (200, headers, json.dumps(document).encode()))


@contextmanager
def running_issuer(tls: ssl.SSLContext | None = None) -> Iterator[Issuer]:
    """Serve an issuer's documents on a loopback port."""
    issuer = Issuer()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            issuer.requests.append((self.path, self.headers["Authorization"]))
            status, headers, body = issuer.respond(self.path)
            self.send_response(status)
            for name, value in {"Content-Length": str(len(body)), **headers}.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

    # `HTTPServer` would call `getfqdn`, which can take over 30 s on macOS.
    with ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = True
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        issuer.url = f"{'https' if tls else 'http'}://127.0.0.1:{server.server_address[1]}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield issuer
        finally:
            server.shutdown()
