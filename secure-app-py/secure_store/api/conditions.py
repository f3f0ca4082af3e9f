"""Conditional requests (RFC 9110, section 13). A key's `ETag` is its version number."""

from __future__ import annotations

import re

from multidict import MultiMapping

from secure_store.api.request import Asked
from secure_store.core.plan import Condition
from secure_store.vendor.nodekit.http.errors import ApiError

IF_MATCH, IF_NONE_MATCH = "If-Match", "If-None-Match"
_TAGS = re.compile(r'\s*(?:W/)?"[^"]*"\s*(?:,\s*(?:W/)?"[^"]*"\s*)*')
_TAG = re.compile(r'(W/)?"([^"]*)"')
_NOBODYS = -1  # Keeps the set nonempty, because an empty set means `*`.


def conditions(asked: Asked, key: str | None) -> tuple[Condition, ...]:
    """Parse `If-Match` and `If-None-Match` into conditions on `key`, or raise a 400.

    `key` is None for requests that do not concern a single key. They must not use these headers.
    """
    found = []
    for name in (IF_MATCH, IF_NONE_MATCH):
        given = asked.headers.get(name)
        if given is None:
            continue
        if key is None:
            detail = "this request does not concern a single key: use expected_version"
            raise ApiError(400, "Invalid field", field=name, detail=detail)
        if isinstance(asked.headers, MultiMapping):  # Repeated headers form one list (section 5.3).
            given = ",".join(asked.headers.getall(name))
        is_not = name == IF_NONE_MATCH
        found.append(Condition(key, _versions(given, name, is_weak=is_not), is_not))
    return tuple(found)


def _versions(given: str, name: str, *, is_weak: bool) -> frozenset[int]:
    """Return the versions that a header lists, or an empty set for `*`."""
    if given.strip() == "*":
        return frozenset()
    if not _TAGS.fullmatch(given):
        detail = 'expected * or a quoted ETag, such as "1"'
        raise ApiError(400, "Invalid field", field=name, detail=detail)
    named = {_NOBODYS}
    for weak, tag in _TAG.findall(given):
        if tag.isascii() and tag.isdigit() and len(tag) < 20 and (is_weak or not weak):
            named.add(int(tag))
    return frozenset(named)
