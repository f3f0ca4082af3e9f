"""Verification of AWS Signature Version 4 against the keys in the tokens file.

The signing key is derived from the secret key itself, so a hash of the secret cannot verify a
signature. Unlike bearer tokens, secret keys are therefore stored in the file in plain text.
"""

import re
from datetime import UTC, datetime
from functools import lru_cache
from hashlib import sha256
from hmac import HMAC, compare_digest, digest
from time import time
from typing import Final
from urllib.parse import quote

from message_queue.sqs.errors import SqsError
from message_queue.sqs.request import path_prefix
from message_queue.vendor.nodekit.http.auth import Permission, Token, Tokens
from message_queue.vendor.nodekit.http.request import Request

MAX_SKEW_S: Final = 900
_ALGORITHM: Final = "AWS4-HMAC-SHA256"
_AUTHORIZATION: Final = re.compile(
    rf"{_ALGORITHM}\s+Credential=(?P<key>[^/,\s]+)/(?P<scope>(?P<date>\d{{8}})/(?P<region>[\w.-]+)"
    r"/(?P<service>sqs|sns)/aws4_request)\s*,\s*SignedHeaders=(?P<names>[a-z0-9;-]+)\s*,\s*"
    r"Signature=(?P<signature>[0-9a-f]{64})",
    re.ASCII,
)


def authorize(tokens: Tokens, request: Request, permission: Permission) -> Token:
    """Verify that the request is authenticated and has `permission`, and return its token.

    Raises:
        SqsError: The signature is missing or invalid, or its key lacks the permission.
        ApiError: The request has a bearer token that is invalid or lacks the permission.
    """
    authorization = request.headers.get("Authorization", "")
    if authorization[:7].lower() == "bearer ":
        return tokens.check(authorization, permission)
    if not authorization:
        raise SqsError("MissingAuthenticationToken", "Request is missing Authentication Token", 403)
    match = _AUTHORIZATION.fullmatch(authorization)
    if match is None:
        message = f"Authorization header requires an {_ALGORITHM} signature for sqs or sns."
        raise SqsError("IncompleteSignature", message, 403)
    access_key = tokens.keys.get(match["key"])
    if access_key is None:
        message = "The security token included in the request is invalid."
        raise SqsError("InvalidClientTokenId", message, 403)
    timestamp = request.headers.get("X-Amz-Date", "")
    _check_time(timestamp, match["date"])
    canonical_text = canonical_request(request, match["names"].split(";"))
    request_hash = sha256(canonical_text.encode("utf-8", "surrogateescape")).hexdigest()
    string_to_sign = "\n".join((_ALGORITHM, timestamp, match["scope"], request_hash))
    mac = _create_signer(access_key.secret_key, *match.group("date", "region", "service")).copy()
    mac.update(string_to_sign.encode())
    if not compare_digest(mac.hexdigest(), match["signature"]):
        raise SqsError(
            "SignatureDoesNotMatch",
            "The request signature we calculated does not match the signature you provided. Check "
            "your secret key, and that no proxy changes the Host header.",
            403,
        )
    if not access_key.allows(permission):
        raise SqsError(
            "AccessDenied", f"Access denied: this action requires the {permission} permission.", 403
        )
    return access_key


@lru_cache(maxsize=256)
def _parse_timestamp(timestamp: str) -> float:
    """Parse `X-Amz-Date`, with a cache because `strptime` is slow and values repeat."""
    try:
        return datetime.strptime(timestamp, "%Y%m%dT%H%M%SZ").replace(tzinfo=UTC).timestamp()
    except ValueError:
        raise SqsError(
            "IncompleteSignature", "X-Amz-Date is missing or is not a valid date.", 403
        ) from None


def _check_time(timestamp: str, date: str) -> None:
    if abs(time() - _parse_timestamp(timestamp)) > MAX_SKEW_S or not timestamp.startswith(date):
        message = f"Signature expired: {timestamp} is not within 15 minutes of the node's clock."
        raise SqsError("SignatureDoesNotMatch", message, 403)


def canonical_request(request: Request, names: list[str]) -> str:
    """Return the canonical form of the request, over which the signature is computed.

    `names` lists the headers that the client has signed.
    """
    if "host" not in names:
        raise SqsError("IncompleteSignature", "The Host header is not signed.", 403)
    get_header = request.headers.get
    if "x-amz-target" not in names and get_header("X-Amz-Target") is not None:
        # This header names the action. If it were unsigned, the signature would be valid for any
        # action with the same parameters.
        raise SqsError("IncompleteSignature", "The X-Amz-Target header is not signed.", 403)
    header_lines = "".join([f"{name}:{' '.join(get_header(name, '').split())}\n" for name in names])
    body_hash = sha256(request.body).hexdigest()
    target = _canonical_target(path_prefix(request) + request.target)
    return f"{request.method}\n{target}\n{header_lines}\n{';'.join(names)}\n{body_hash}"


@lru_cache(maxsize=256)
def _canonical_target(target: str) -> str:
    path, _, query = target.partition("?")
    return f"{quote(path, safe='/~')}\n{'&'.join(sorted(query.split('&')))}"


@lru_cache(maxsize=256)
def _create_signer(secret: str, date: str, region: str, service: str) -> HMAC:
    """Return an HMAC initialized with the signing key, which is valid for a whole day."""
    key = f"AWS4{secret}".encode()
    for part in (date, region, service, "aws4_request"):
        key = digest(key, part.encode(), "sha256")
    return HMAC(key, digestmod="sha256")
