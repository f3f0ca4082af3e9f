"""Tests of the arguments that all clients share."""

from datetime import timedelta

import pytest

from nodekit.client.arguments import merge_milliseconds, parse_urls, to_seconds
from nodekit.client.settings import read_settings


@pytest.mark.parametrize(
    "urls",
    [
        "a:1,b:2",
        " http://a:1/ , http://b:2 ,",
        ["a:1", "http://b:2", "a:1"],
        ("a:1,b:2",),
        "[http://a:1](http://a:1) b:2",
    ],
)
def test_url_spellings(urls):
    assert parse_urls(urls) == ("http://a:1", "http://b:2")


@pytest.mark.parametrize(
    "urls", ["", [], "ftp://a:1", "a:port", "a:70000", "http://", "a:1?x", "[::1"]
)
def test_invalid_urls_are_rejected(urls):
    with pytest.raises(ValueError, match="URL"):
        parse_urls(urls)


@pytest.mark.parametrize("urls", [8000, [8000], b"a:1"])
def test_urls_of_the_wrong_type_are_rejected(urls):
    with pytest.raises(TypeError, match="urls"):
        parse_urls(urls)


def test_omitted_arguments_come_from_the_environment(monkeypatch):
    monkeypatch.setenv("MESI_CACHE_URL", "a:1,b:2")
    monkeypatch.setenv("MESI_CACHE_TOKEN", "secret\r\n")
    settings = read_settings("mesi_cache", None, None, None)
    assert (settings.urls, settings.token.get()) == (("http://a:1", "http://b:2"), "secret")
    assert "secret" not in repr(settings)
    assert read_settings("mesi_cache", "c:3", "other", None).token.get() == "other"
    monkeypatch.setenv("MESI_CACHE_CA", "missing.pem")
    with pytest.raises(ValueError, match=r"missing\.pem"):
        read_settings("mesi_cache", None, None, None)


def test_durations():
    assert to_seconds(timedelta(minutes=1), "ttl") == 60
    assert merge_milliseconds("ttl", 1.5, 10_000, 10_000) == 1500
    assert merge_milliseconds("ttl", 1e-6, None) == 1
    assert merge_milliseconds("ttl", None, 2.5 * 1000) == 2500
    assert merge_milliseconds("ttl", None, None) is None
    with pytest.raises(TypeError, match="not both"):
        merge_milliseconds("ttl", 1, 5)


@pytest.mark.parametrize("duration", [-1, float("nan"), float("inf"), "5", True, timedelta(-1)])
def test_invalid_duration_names_the_argument(duration):
    with pytest.raises((TypeError, ValueError), match="ttl"):
        merge_milliseconds("ttl", duration, None)
    with pytest.raises((TypeError, ValueError), match="ttl_ms"):
        merge_milliseconds("ttl", None, duration)
