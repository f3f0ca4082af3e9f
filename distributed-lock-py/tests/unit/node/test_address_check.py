"""Tests of the startup warnings about unreachable addresses."""

from __future__ import annotations

import pytest

from lock_manager.config import parse
from lock_manager.node.address_check import address_warnings


def told(raft: str, peers: str, *more: str, listens: str = "10.0.0.1") -> list[str]:
    http, clients = raft.replace(":7", ":8"), peers.replace(":7", ":8")
    flags = [f"--raft_addr={raft}", f"--http_addr={http}", f"--peers={peers}"]
    config = parse(["--id=a", "--insecure", *flags, f"--peer_http_addrs={clients}", *more], {})
    return list(address_warnings(config, listens, listens))


@pytest.mark.parametrize(
    ("raft", "peers", "listens", "words"),
    [
        ("10.0.0.1:7000", "10.0.0.1:7000,10.0.0.2:7000", "10.0.0.1", ()),
        ("127.0.0.1:7000", "127.0.0.1:7000,127.0.0.1:7001", "127.0.0.1", ()),
        ("0.0.0.0:7000", "0.0.0.0:7000", "0.0.0.0", ()),
        ("one:7000", "one:7000,two:7000", "127.0.1.1", ("one", "127.0.1.1")),
        ("0.0.0.0:7000", "0.0.0.0:7000,b:7000", "0.0.0.0", ("--advertise_raft_addr",)),
        ("10.0.0.1:7000", "10.0.0.1:7000,127.0.0.1:7001", "10.0.0.1", ("127.0.0.1:7001",)),
    ],
)
def test_what_is_wrong_with_an_address_is_said_with_the_address(
    raft: str, peers: str, listens: str, words: tuple[str, ...]
) -> None:
    said = told(raft, peers, listens=listens)
    assert len(said) == (2 if words else 0)  # One each for the Raft and HTTP addresses.
    assert all(word in said[0] for word in words)


def test_what_is_advertised_counts() -> None:
    listening = "0.0.0.0:7000"
    advertised = "--advertise_raft_addr=a:7000", "--advertise_http_addr=a:8000"
    assert told(listening, "a:7000,b:7000", *advertised, listens="0.0.0.0") == []
