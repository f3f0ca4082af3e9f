"""The checks of a JWT, which follow RFC 8725. PyJWT parses it and checks its standard claims.

The signature is checked on its own first. The audit entry of a rejected JWT can then name a subject
that is authentic, and a caller without a signed JWT learns nothing about the JWT roles.

The reason for a rejection goes to the client and the audit log. Only the client also receives the
value of the claim that has failed, because it may be personal data and the log cannot be edited.
Neither receives the JWT itself or the values that a JWT role expects.
"""

import json
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import jwt
import msgspec

from secure_store.core.access.claims import find_claim, find_mismatch
from secure_store.node.logins.issuer_keys import ALGORITHMS, MAX_TRIED_KEYS, load
from secure_store.node.logins.jwt_entries import KeySet, RoleSettings

MAX_JWT_CHARACTERS = 16 * 1024
MAX_QUOTED_CHARACTERS = 300
DEFAULT_LEEWAY_MS = 60_000
# Any other `typ` marks a JWT for another purpose, such as a logout (RFC 8725, section 3.11).
_LOGIN_TYPES = ("jwt", "jose", "at+jwt")
_REASONS: dict[type[Exception], str] = {
    jwt.ExpiredSignatureError: "the JWT has expired",
    jwt.ImmatureSignatureError: "the JWT is not valid yet: check the clocks",
}


class JwtRejectedError(Exception):
    """The JWT may not log in.

    Attributes:
        reason: The message without the excerpt of a claim's value.
    """

    def __init__(self, reason: str, excerpt: str = "") -> None:
        super().__init__(f"{reason}: the JWT has {excerpt}" if excerpt else reason)
        self.reason = reason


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
    key: jwt.Key
    subject: str
    payload: str = field(repr=False)  # The claims as JSON text.


def check_signature(text: str, key_set: KeySet, algorithms: tuple[str, ...]) -> SignedJwt:
    """Return the JWT with the key that has signed it, or raise `JwtRejectedError`."""
    if len(text) > MAX_JWT_CHARACTERS:
        raise JwtRejectedError(f"the JWT has more than {MAX_JWT_CHARACTERS} characters")
    try:
        # PyJWT would decode the other segments too, which takes longer than the verification.
        header = jwt.get_unverified_header(text.partition(".")[0] + "..")
        for key in _candidate_keys(header, key_set, algorithms):
            with suppress(jwt.InvalidSignatureError):  # Try the next key.
                payload = jwt.PyJWS([key.algorithm_name]).decode(text, key).decode()
                subject = msgspec.json.decode(payload, type=_StandardClaims).sub
                return SignedJwt(text, key, subject, payload)
    except jwt.PyJWTError, msgspec.DecodeError, UnicodeError, RecursionError:
        raise JwtRejectedError("the JWT is malformed") from None
    raise UnknownKeyError("no known key of the issuer verifies the signature")


def _candidate_keys(
    header: dict[str, Any], key_set: KeySet, algorithms: tuple[str, ...]
) -> list[jwt.Key]:
    algorithm, key_id, algorithms = header.get("alg"), header.get("kid"), algorithms or ALGORITHMS
    if algorithm not in algorithms:
        raise JwtRejectedError(f"the signature algorithm must be one of {', '.join(algorithms)}")
    if str(header.get("typ", "jwt")).lower().removeprefix("application/") not in _LOGIN_TYPES:
        raise JwtRejectedError('the header "typ" marks the JWT for another purpose')
    candidates = [
        key
        for key in key_set.keys
        if algorithm in key.algorithms and (not key_id or key.key_id in ("", key_id))
    ]
    return [load(key, algorithm) for key in candidates[:MAX_TRIED_KEYS]]


def check_claims(signed: SignedJwt, issuer: str, settings: RoleSettings) -> dict[str, Any]:
    """Return the claims if they satisfy a JWT role, or raise `JwtRejectedError`.

    An empty `issuer` accepts any. The times come from another machine, so they are compared with
    the system's clock and not with the cluster's.
    """
    try:
        claims = jwt.decode(
            signed.text,
            signed.key,
            options={"require": ["exp", "aud"]},
            audience=settings.audiences,
            issuer=issuer or None,
            leeway=max(0, settings.leeway_ms or DEFAULT_LEEWAY_MS) / 1000,
        )
    except jwt.MissingRequiredClaimError as e:
        raise JwtRejectedError(f'the claim "{e.claim}" is missing') from None
    except jwt.InvalidIssuerError:
        raise _claim_error(signed, "iss", "is not the configured issuer") from None
    except jwt.InvalidAudienceError:
        raise _claim_error(signed, "aud", "names no audience of the role") from None
    except jwt.PyJWTError as e:
        raise JwtRejectedError(_REASONS.get(type(e), "the JWT is malformed")) from None
    mismatch = find_mismatch(claims, settings.bound_claims, uses_globs=settings.uses_globs)
    if settings.subject not in ("", signed.subject):
        mismatch = "sub"
    if mismatch is None:
        return claims
    raise _claim_error(signed, mismatch, "has no value and type that the role allows")


def _claim_error(signed: SignedJwt, name: str, problem: str) -> JwtRejectedError:
    """Return an error that quotes a claim as JSON, which shows its type and escapes line breaks."""
    value = find_claim(json.loads(signed.payload), name)
    if value is None:
        return JwtRejectedError(f'the claim "{name}" is missing')
    text = json.dumps(value)
    excerpt = text if len(text) <= MAX_QUOTED_CHARACTERS else f"{text[:MAX_QUOTED_CHARACTERS]}..."
    return JwtRejectedError(f'the claim "{name}" {problem}', excerpt)
