"""The checks of a JWT, which follow RFC 8725. PyJWT parses it and checks its standard claims.

The signature is checked on its own first. The audit entry of a rejected JWT can then name a subject
that is authentic, and a caller without a signed JWT learns nothing about the JWT roles.

The reason for a rejection goes to the client and the audit log. It therefore quotes neither the JWT
nor the values that a JWT role expects.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import jwt
import msgspec

from secure_store.api.jwt_login.entries import KeySet, RoleSettings
from secure_store.api.jwt_login.keys import ALGORITHMS, MAX_TRIED_KEYS, PublicKey, load
from secure_store.core.access.claims import find_claim, find_mismatch

MAX_JWT_CHARACTERS = 16 * 1024
DEFAULT_LEEWAY_MS = 60_000
# Any other `typ` marks a JWT for another purpose, such as a logout (RFC 8725, section 3.11).
_LOGIN_TYPES = ("jwt", "jose", "at+jwt")
_REASONS: dict[type[Exception], str] = {
    jwt.ExpiredSignatureError: "the JWT has expired",
    jwt.ImmatureSignatureError: "the JWT is not valid yet: check the clocks",
    jwt.InvalidIssuerError: 'the claim "iss" is not the configured issuer',
    jwt.InvalidAudienceError: 'the claim "aud" names no audience of the role',
}


class JwtRejectedError(Exception):
    """The JWT may not log in, for the reason in the message."""


class UnknownKeyError(JwtRejectedError):
    """The signature is invalid, or the issuer has signed with a key that is not known yet."""


class _StandardClaims(msgspec.Struct, frozen=True):
    """The types of the claims. PyJWT alone would accept a string or a boolean as a time."""

    iss: str = ""
    sub: str = ""
    exp: float = 0
    nbf: float = 0
    iat: float = 0


@dataclass(frozen=True, slots=True)
class SignedJwt:
    """A JWT with a valid signature, whose claims have not been checked yet."""

    text: str = field(repr=False)
    key: PublicKey
    subject: str


def check_signature(text: str, key_set: KeySet, algorithms: tuple[str, ...]) -> SignedJwt:
    """Return the JWT with the key that has signed it, or raise `JwtRejectedError`."""
    if len(text) > MAX_JWT_CHARACTERS:
        raise JwtRejectedError(f"the JWT has more than {MAX_JWT_CHARACTERS} characters")
    try:
        # PyJWT would decode the other segments too, which takes longer than the verification.
        header = jwt.get_unverified_header(text.partition(".")[0] + "..")
        for key in _candidate_keys(header, key_set, algorithms):
            with suppress(jwt.InvalidSignatureError):  # Try the next key.
                payload = jwt.PyJWS(key.algorithms).decode(text, load(key), key.algorithms).decode()
                return SignedJwt(text, key, msgspec.json.decode(payload, type=_StandardClaims).sub)
    except (jwt.PyJWTError, msgspec.DecodeError, UnicodeError, RecursionError):
        raise JwtRejectedError("the JWT is malformed") from None
    raise UnknownKeyError("no known key of the issuer verifies the signature")


def _candidate_keys(
    header: dict[str, Any], key_set: KeySet, algorithms: tuple[str, ...]
) -> list[PublicKey]:
    algorithm, key_id, algorithms = header.get("alg"), header.get("kid"), algorithms or ALGORITHMS
    if algorithm not in algorithms:
        raise JwtRejectedError(f"the signature algorithm must be one of {', '.join(algorithms)}")
    if str(header.get("typ", "jwt")).lower().removeprefix("application/") not in _LOGIN_TYPES:
        raise JwtRejectedError('the header "typ" marks the JWT for another purpose')
    return [
        key
        for key in key_set.keys
        if algorithm in key.algorithms and (not key_id or key.key_id in ("", key_id))
    ][:MAX_TRIED_KEYS]


def check_claims(signed: SignedJwt, issuer: str, settings: RoleSettings) -> dict[str, Any]:
    """Return the claims if they satisfy a JWT role, or raise `JwtRejectedError`.

    An empty `issuer` accepts any. The times come from another machine, so they are compared with
    the system's clock and not with the cluster's.
    """
    try:
        claims = jwt.decode(
            signed.text,
            load(signed.key),
            signed.key.algorithms,
            options={"require": ["exp", "aud"]},
            audience=settings.audiences,
            issuer=issuer or None,
            leeway=max(0, settings.leeway_ms or DEFAULT_LEEWAY_MS) / 1000,
        )
    except jwt.MissingRequiredClaimError as e:
        raise JwtRejectedError(f'the claim "{e.claim}" is missing') from None
    except jwt.PyJWTError as e:
        raise JwtRejectedError(_REASONS.get(type(e), "the JWT is malformed")) from None
    mismatch = find_mismatch(claims, settings.bound_claims, uses_globs=settings.uses_globs)
    if settings.subject not in ("", signed.subject):
        mismatch = "sub"
    if mismatch is None:
        return claims
    if find_claim(claims, mismatch) is None:
        raise JwtRejectedError(f'the claim "{mismatch}" is missing')
    raise JwtRejectedError(f'the claim "{mismatch}" has no value and type that the role allows')
