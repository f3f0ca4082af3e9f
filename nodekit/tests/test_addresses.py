"""Tests for parsing addresses and URLs."""

from __future__ import annotations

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
    ("given", "address"),
    [
        ("127.0.0.1:8000", "127.0.0.1:8000"),
        (" LOCALHOST:8000 ", "localhost:8000"),
        ("[::1]:8000", "[::1]:8000"),
        ("[0:0::1]:8000", "[::1]:8000"),
        ("node_1.rack-2.example.org.:1", "node_1.rack-2.example.org.:1"),
    ],
)
def test_an_address_is_read_and_written_in_one_way(given: str, address: str) -> None:
    assert str(parse_address(given)) == address


@pytest.mark.parametrize(
    "given",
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
        "http://a:1",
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
def test_what_is_no_address_is_refused(given: str) -> None:
    with pytest.raises(ValueError, match="expected"):
        parse_address(given)


def test_a_list_may_be_separated_as_people_do_and_names_nothing_twice() -> None:
    two = (Address("a", 1), Address("b", 2))
    for given in ("a:1,b:2", "a:1, b:2,", "a:1;b:2", "a:1 b:2"):
        assert parse_addresses(given) == two
    with pytest.raises(ValueError, match="duplicate address"):
        parse_addresses("a:1,A:1")


def test_a_copied_link_means_its_target() -> None:
    link = "[http://127.0.0.1:8001](http://127.0.0.1:8001)"
    assert parse_url(link) == "http://127.0.0.1:8001"
    assert parse_urls(f"{link},[http://[::1]:2](http://[::1]:2/)") == (
        "http://127.0.0.1:8001",
        "http://[::1]:2",
    )


def test_a_url_names_a_member_in_one_way() -> None:
    assert parse_url("HTTP://LocalHost:8000/") == "http://localhost:8000"
    for given in ("a:1", "http://a", "ftp://a:1", "http://a:1/x", "http://a:1?x", "http://u@a:1"):
        with pytest.raises(ValueError, match="expected http://host:port"):
            parse_url(given)


def test_others_cannot_dial_a_wildcard() -> None:
    everywhere, outside = Address("0.0.0.0", 1), Address("node1", 1)
    assert everywhere.is_wildcard
    assert not everywhere.is_loopback
    assert parse_advertised_address("node1:1") == outside
    with pytest.raises(ValueError, match="other nodes cannot connect"):
        parse_advertised_address("[::]:1")


def test_a_link_that_an_editor_made_of_an_address_is_that_address() -> None:
    copied = "[a:1](http://a:1),[http://b:2](http://b:2/)"
    assert parse_addresses(copied) == (Address("a", 1), Address("b", 2))


def test_a_link_copied_from_a_page_with_tls_is_an_address_too() -> None:
    assert parse_address("[https://a:1](https://a:1/)") == Address("a", 1)
