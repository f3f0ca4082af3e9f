"""Conditional requests (RFC 9110, section 13): `ETag` is a key's version, and the client may say
for which it means its request."""

from __future__ import annotations

import re

from multidict import MultiMapping

from secure_store.api.request import Asked
from secure_store.core.plan import Condition
from secure_store.vendor.nodekit.http.errors import ApiError

IF_MATCH, IF_NONE_MATCH = "If-Match", "If-None-Match"
_TAGS = re.compile(r'\s*(?:W/)?"[^"]*"\s*(?:,\s*(?:W/)?"[^"]*"\s*)*')
_TAG = re.compile(r'(W/)?"([^"]*)"')
_NOBODYS = -1  # no version has this number


def conditions(asked: Asked, key: str | None) -> tuple[Condition, ...]:
    """What the request's headers want of this key; raises ApiError 400. `key` None: it is about
    nothing that has a version, so it must not ask for one."""
    found = []
    for name in (IF_MATCH, IF_NONE_MATCH):
        given = asked.headers.get(name)
        if given is None:
            continue
        if key is None:
            detail = "this is not about one key: use expected_version"
            raise ApiError(400, "Invalid field", field=name, detail=detail)
        if isinstance(asked.headers, MultiMapping):  # several lines are one list (section 5.3)
            given = ",".join(asked.headers.getall(name))
        is_not = name == IF_NONE_MATCH
        found.append(Condition(key, _versions(given, name, is_weak=is_not), is_not))
    return tuple(found)


def _versions(given: str, name: str, *, is_weak: bool) -> frozenset[int]:
    """The versions that are named; none for `*`."""
    if given.strip() == "*":
        return frozenset()
    if not _TAGS.fullmatch(given):
        detail = 'expected * or an ETag with its quotes, such as "1"'
        raise ApiError(400, "Invalid field", field=name, detail=detail)
    named = {_NOBODYS}
    for weak, tag in _TAG.findall(given):
        if tag.isascii() and tag.isdigit() and len(tag) < 20 and (is_weak or not weak):
            named.add(int(tag))
    return frozenset(named)
