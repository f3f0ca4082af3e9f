"""Tests for the exceptions of the Python API."""

import pytest

from mesi_cache.core.step import Unavailable
from mesi_cache.errors import CacheUnavailable, UnreadableValue, VersionMismatch


@pytest.mark.parametrize(
    ("key", "is_visible"), [("city", True), ("session:3f9a0c17d2b84e65", False)]
)
def test_message_omits_a_key_that_may_be_a_session_id(key, is_visible):
    for error in (
        CacheUnavailable(Unavailable(reason="no majority", definite=True), key),
        UnreadableValue(key, "invalid signature"),
        VersionMismatch(key, 3),
    ):
        assert error.key == key
        assert (key in f"{error} {error!r}") is is_visible
