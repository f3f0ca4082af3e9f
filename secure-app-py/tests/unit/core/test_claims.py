"""Tests of the comparison of a JWT's claims with bound claims."""

import pytest

from secure_store.core.access.claims import find_mismatch, is_restrictive

CLAIMS = {
    "ref": "refs/heads/main",
    "actor": "renovate[bot]",
    "groups": ["dev", "ops"],
    "protected": True,
    "project": 1,
    "a/b": {"~1": [{"c": "deep"}]},
}


@pytest.mark.parametrize(
    ("name", "bound", "matches_exactly", "matches_as_glob"),
    [
        ("ref", "refs/heads/main", True, True),
        ("ref", "refs/heads", False, False),
        ("ref", "REFS/*", False, False),
        ("ref", "r*main", False, True),
        ("ref", "*mai?", False, False),
        ("ref", "*mai[n]", False, False),
        ("ref", [], False, False),
        ("actor", "renovate[bot]", True, True),
        ("actor", "*[bot]", False, True),
        ("groups", ["qa", "ops"], True, True),
        ("protected", True, True, True),
        ("protected", ["true", 1], False, False),
        ("project", 1, True, True),
        ("project", True, False, False),
        ("missing", "*", False, False),
        ("a/b", "*", False, False),
        ("/a~1b/~01/0/c", "deep", True, True),
        ("/groups/-1", "ops", False, False),
        ("/ref/0", "r", False, False),
    ],
)
def test_bound_claim(name, bound, matches_exactly, matches_as_glob):
    for uses_globs, matches in ((False, matches_exactly), (True, matches_as_glob)):
        mismatch = find_mismatch(CLAIMS, {"/groups": "dev", name: bound}, uses_globs=uses_globs)
        assert mismatch == (None if matches else name)


@pytest.mark.parametrize(
    "bound", [{}, {"sub": "**"}, {"sub": ["a", "*"]}, {"aud": "a", "iss": "b"}]
)
def test_binding_that_accepts_every_user_does_not_count(bound):
    assert not is_restrictive(bound, uses_globs=True)
    assert is_restrictive({**bound, "repository": "acme/*"}, uses_globs=True)
