"""An issuer's public keys, and the signature algorithms that each of them may verify.

The key decides which algorithms are acceptable, and the JWT's header only chooses among them
(RFC 8725, sections 3.1 and 3.2). All are asymmetric, so no stored data can sign a JWT.
"""

from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from typing import Any, Literal

import jwt
import msgspec
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

_RSA_ALGORITHMS = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512")
_CURVE_ALGORITHMS = {"secp256r1": "ES256", "secp384r1": "ES384", "secp521r1": "ES512"}
ALGORITHMS = (*_RSA_ALGORITHMS, *_CURVE_ALGORITHMS.values(), "EdDSA")
# RFC 7518 sets the minimum. The maximum bounds the CPU time of a login.
MIN_RSA_BITS, MAX_RSA_BITS = 2048, 8192
MAX_TRIED_KEYS = 16  # Per JWT. Keys in PEM format have no ID, so a login may try them all.


class PublicKey(msgspec.Struct, frozen=True, order=True):
    """A key that verifies signatures."""

    key_id: str  # Empty if the issuer has given the key no `kid`.
    algorithms: tuple[str, ...]
    pem: str


class _JwkUsage(msgspec.Struct, frozen=True):
    """The members of a JSON Web Key that state what it is for (RFC 7517, section 4)."""

    kty: Literal["RSA", "EC", "OKP"]
    kid: str = ""
    alg: str | None = None
    use: str = "sig"
    key_ops: tuple[str, ...] = ("verify",)


@lru_cache(maxsize=1024)
def load(key: PublicKey, algorithm: str) -> jwt.Key:
    """Bind a key to one of its algorithms for PyJWT. Parsing it takes longer than using it."""
    return jwt.Key.load(key.pem, algorithm)


def from_pem(text: str) -> PublicKey:
    """Return the key in a public key or a certificate in PEM format, or raise `ValueError`."""
    try:
        if "BEGIN CERTIFICATE" in text:
            key: object = x509.load_pem_x509_certificate(text.encode()).public_key()
        else:
            key = serialization.load_pem_public_key(text.encode())
    except ValueError, UnsupportedAlgorithm, x509.InvalidVersion:
        raise ValueError("expected a public key or a certificate in PEM format") from None
    return _to_public_key(key)


def from_jwks(members: Iterable[Any]) -> tuple[PublicKey, ...]:
    """Return the usable keys of a JSON Web Key Set (JWKS), in an order that does not vary."""
    keys = set()
    for member in members:
        # RFC 7517, section 5, requires ignoring the keys that are malformed or not supported.
        with suppress(ValueError, msgspec.ValidationError, jwt.PyJWTError):
            usage = msgspec.convert(member, _JwkUsage)
            # `d` is the private key. If that is published, anyone can sign with it.
            if usage.use == "sig" and "verify" in usage.key_ops and "d" not in member:
                # PyJWT would choose its parser by `alg`, which `_to_public_key` has yet to check.
                key = jwt.PyJWK({**member, "alg": None}).key
                keys.add(_to_public_key(key, usage.kid, usage.alg or ""))
    return tuple(sorted(keys))


def _to_public_key(key: object, key_id: str = "", algorithm: str = "") -> PublicKey:
    algorithms: tuple[str, ...]
    if isinstance(key, rsa.RSAPublicKey) and MIN_RSA_BITS <= key.key_size <= MAX_RSA_BITS:
        algorithms = _RSA_ALGORITHMS
    elif isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name in _CURVE_ALGORITHMS:
        algorithms = (_CURVE_ALGORITHMS[key.curve.name],)
    elif isinstance(key, ed25519.Ed25519PublicKey):
        algorithms = ("EdDSA",)
    else:
        raise ValueError(
            f"expected RSA with {MIN_RSA_BITS} to {MAX_RSA_BITS} bits, P-256, P-384, P-521 or "
            "Ed25519"
        )
    if algorithm not in ("", *algorithms):
        raise ValueError("the key is meant for another algorithm")
    pem = key.public_bytes(
        serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return PublicKey(key_id, (algorithm,) if algorithm else algorithms, pem.decode())
