"""Tests for parsing addresses and URLs."""

import pytest

from nodekit.config.addresses import (
    Address,
    parse_address,
    parse_addresses,
    parse_advertised_address,
    parse_url,
    parse_urls,
)


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("127.0.0.1:8000", "127.0.0.1:8000"),
        (" LOCALHOST:8000 ", "localhost:8000"),
        ("[::1]:8000", "[::1]:8000"),
        ("[0:0::1]:8000", "[::1]:8000"),
        ("node_1.rack-2.example.org.:1", "node_1.rack-2.example.org.:1"),
    ],
)
def test_address_is_normalized(text: str, address: str) -> None:
    assert str(parse_address(text)) == address


@pytest.mark.parametrize(
    "text",
    [
        "",
        "8000",
        ":8000",
        "a",
        "a:",
        "a:0",
        "a:65536",
        "a:b",
        "a:٣",
        "ftp://a:1",
        "http://a:1/x",
        "a:1/",
        "a b:1",
        "::1:8000",
        "[::1:8000",
        "[a]:8000",
        "256.0.0.1:1",
        "1.2.3:1",
        "a,b:1",
        "é:1",
        "-a:1",
    ],
)
def test_invalid_address_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="expected"):
        parse_address(text)


def test_address_list_accepts_any_separator_and_rejects_duplicates() -> None:
    expected = (Address("a", 1), Address("b", 2))
    for text in ("a:1,b:2", "a:1, b:2,", "a:1;b:2", "a:1 b:2"):
        assert parse_addresses(text) == expected
    with pytest.raises(ValueError, match="duplicate address"):
        parse_addresses("a:1,A:1")


def test_markdown_link_is_parsed_as_url() -> None:
    link = "[http://127.0.0.1:8001](http://127.0.0.1:8001)"
    assert parse_url(link) == "http://127.0.0.1:8001"
    assert parse_urls(f"{link},[http://[::1]:2](http://[::1]:2/)") == (
        "http://127.0.0.1:8001",
        "http://[::1]:2",
    )


def test_url_is_normalized_and_validated() -> None:
    assert parse_url("HTTP://LocalHost:8000/") == "http://localhost:8000"
    assert parse_url("A:1") == "a:1"
    for text in ("http://a", "ftp://a:1", "http://a:1/x", "http://a:1?x", "http://u@a:1"):
        with pytest.raises(ValueError, match="expected host:port"):
            parse_url(text)


def test_wildcard_cannot_be_advertised() -> None:
    wildcard, remote = Address("0.0.0.0", 1), Address("node1", 1)
    assert wildcard.is_wildcard
    assert not wildcard.is_loopback
    assert parse_advertised_address("node1:1") == remote
    with pytest.raises(ValueError, match="other nodes cannot connect"):
        parse_advertised_address("[::]:1")


def test_markdown_link_is_parsed_as_address() -> None:
    links = "[a:1](http://a:1),[http://b:2](http://b:2/)"
    assert parse_addresses(links) == (Address("a", 1), Address("b", 2))


def test_https_markdown_link_is_parsed_as_address() -> None:
    assert parse_address("[https://a:1](https://a:1/)") == Address("a", 1)
