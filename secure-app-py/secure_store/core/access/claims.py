"""The comparison of a JWT's claims with the *bound claims* that a JWT role requires.

A claim's name is either a top-level name or, if it starts with `/`, a JSON pointer (RFC 6901). Both
the bound value and the claim may be a list, and one matching pair of items is enough.
"""

import re
from collections.abc import Mapping
from fnmatch import fnmatchcase

type BoundValue = str | bool | int
type BoundClaims = dict[str, BoundValue | list[BoundValue]]

# Every JWT that passes the other checks has acceptable values of these claims.
_CLAIMS_CHECKED_ANYWAY = ("aud", "iss", "/aud", "/iss", "/aud/0")


def find_claim(claims: Mapping[str, object], name: str) -> object:
    """Return the value of a claim, or None if it is missing."""
    if not name.startswith("/"):
        return claims.get(name)
    value: object = claims
    for segment in name.split("/")[1:]:
        if isinstance(value, list):
            value = {str(index): item for index, item in enumerate(value)}
        if not isinstance(value, Mapping):
            return None
        value = value.get(segment.replace("~1", "/").replace("~0", "~"))
    return value


def find_mismatch(
    claims: Mapping[str, object], bound_claims: BoundClaims, *, uses_globs: bool
) -> str | None:
    """Return the name of a claim that is missing or has none of its bound values, or None."""
    for name, bound in bound_claims.items():
        values = as_list(find_claim(claims, name))
        if not any(_matches_any(each, values, uses_globs=uses_globs) for each in as_list(bound)):
            return name
    return None


def is_restrictive(bound_claims: BoundClaims, *, uses_globs: bool) -> bool:
    """Return whether the bound claims can reject a JWT that has the right issuer and audience."""
    return any(
        name not in _CLAIMS_CHECKED_ANYWAY
        and not (uses_globs and any(set(str(value)) == {"*"} for value in as_list(bound)))
        for name, bound in bound_claims.items()
    )


def as_list(value: object) -> list[object]:
    """Return a list unchanged, and any other value as a list of one item."""
    return value if isinstance(value, list) else [value]


def _matches_any(bound: object, values: list[object], *, uses_globs: bool) -> bool:
    if uses_globs and isinstance(bound, str) and "*" in bound:
        # `*` is the only wildcard. The brackets of a GitHub actor such as `*[bot]` are literal.
        pattern = re.sub(r"[?\[]", r"[\g<0>]", bound)
        return any(fnmatchcase(value, pattern) for value in values if isinstance(value, str))
    return any(value == bound and type(value) is type(bound) for value in values)  # `True == 1`.
