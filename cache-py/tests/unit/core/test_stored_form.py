"""Tests of the rule for keys that become URL paths at an HTTP origin."""

import posixpath
from itertools import product

import pytest

from mesi_cache.core.stored_form import is_safe_path, shorten_key


@pytest.mark.parametrize(
    "key", ["a", "user/7", "...", "a..b/.c/d.", "a;b", "a\\b", ":1:a b?c#d", "%2e%2e/a", "..\n"]
)
def test_safe_path(key: str) -> None:
    assert is_safe_path(key)


@pytest.mark.parametrize("key", ["..\\a", "a\\..", "\\a", "a/..\\b", "..;/a", "a/.;b", "a/;b"])
def test_segments_of_windows_and_servlet_containers(key: str) -> None:
    assert not is_safe_path(key)


def test_path_is_safe_only_if_normalization_keeps_it() -> None:
    for length in range(1, 8):
        for key in map("".join, product("a./", repeat=length)):
            path = f"/cache/{key}"
            assert is_safe_path(key) == (posixpath.normpath(path) == path), key


@pytest.mark.parametrize("length", range(215, 222))
def test_shortening_keeps_a_path_safe(length: int) -> None:
    assert is_safe_path(shorten_key("a" * length + "/..b" + "c" * 100))
