"""Conditional requests (RFC 9110, section 13). A key's `ETag` is its version number."""

import re

from multidict import MultiMapping

from secure_store.api.pipeline.request import RequestContext
from secure_store.core.keyspace.plan import Condition
from secure_store.vendor.nodekit.http.errors import ApiError

IF_MATCH, IF_NONE_MATCH = "If-Match", "If-None-Match"
_TAGS = re.compile(r'\s*(?:W/)?"[^"]*"\s*(?:,\s*(?:W/)?"[^"]*"\s*)*')
_TAG = re.compile(r'(W/)?"([^"]*)"')
# Matches no version. It keeps a set of ETags nonempty, because an empty set means `*`.
_NO_VERSION = -1


def parse_conditions(context: RequestContext, key: str | None) -> tuple[Condition, ...]:
    """Parse `If-Match` and `If-None-Match` into conditions on `key`, or raise a 400.

    `key` is None for requests that do not concern a single key. They must not use these headers.
    """
    conditions = []
    for name in (IF_MATCH, IF_NONE_MATCH):
        header = context.headers.get(name)
        if header is None:
            continue
        if key is None:
            detail = "this request does not concern a single key: use expected_version"
            raise ApiError(400, "Invalid field", field=name, detail=detail)
        # Repeated headers form one list (section 5.3).
        if isinstance(context.headers, MultiMapping):
            header = ",".join(context.headers.getall(name))
        negated = name == IF_NONE_MATCH
        conditions.append(Condition(key, _parse_etags(header, name, allow_weak=negated), negated))
    return tuple(conditions)


def _parse_etags(header: str, name: str, *, allow_weak: bool) -> frozenset[int]:
    """Return the versions that a header lists, or an empty set for `*`."""
    if header.strip() == "*":
        return frozenset()
    if not _TAGS.fullmatch(header):
        detail = 'expected * or a quoted ETag, such as "1"'
        raise ApiError(400, "Invalid field", field=name, detail=detail)
    versions = {_NO_VERSION}
    for weak, tag in _TAG.findall(header):
        if tag.isascii() and tag.isdigit() and len(tag) < 20 and (allow_weak or not weak):
            versions.add(int(tag))
    return frozenset(versions)
