"""Tests of the startup warnings about unreachable addresses."""

import pytest

from lock_manager.config import parse
from lock_manager.node.address_check import address_warnings


def warnings_for(
    raft: str, peers: str, *extra_flags: str, bound_host: str = "10.0.0.1"
) -> list[str]:
    """Return the warnings for a node whose HTTP ports are 1000 above its Raft ports."""
    http, http_peers = raft.replace(":7", ":8"), peers.replace(":7", ":8")
    flags = [f"--raft_addr={raft}", f"--http_addr={http}", f"--peers={peers}"]
    config = parse(
        ["--id=a", "--insecure", *flags, f"--peer_http_addrs={http_peers}", *extra_flags], {}
    )
    return list(address_warnings(config, bound_host, bound_host))


@pytest.mark.parametrize(
    ("raft", "peers", "bound_host", "fragments"),
    [
        ("10.0.0.1:7000", "10.0.0.1:7000,10.0.0.2:7000", "10.0.0.1", ()),
        ("127.0.0.1:7000", "127.0.0.1:7000,127.0.0.1:7001", "127.0.0.1", ()),
        ("0.0.0.0:7000", "0.0.0.0:7000", "0.0.0.0", ()),
        ("one:7000", "one:7000,two:7000", "127.0.1.1", ("one", "127.0.1.1")),
        ("0.0.0.0:7000", "0.0.0.0:7000,b:7000", "0.0.0.0", ("--advertise_raft_addr",)),
        ("10.0.0.1:7000", "10.0.0.1:7000,127.0.0.1:7001", "10.0.0.1", ("127.0.0.1:7001",)),
    ],
)
def test_warning_names_the_problematic_address(
    raft: str, peers: str, bound_host: str, fragments: tuple[str, ...]
) -> None:
    warnings = warnings_for(raft, peers, bound_host=bound_host)
    assert len(warnings) == (2 if fragments else 0)  # One each for the Raft and HTTP addresses.
    assert all(fragment in warnings[0] for fragment in fragments)


def test_advertised_address_suppresses_warning() -> None:
    listening = "0.0.0.0:7000"
    advertised = "--advertise_raft_addr=a:7000", "--advertise_http_addr=a:8000"
    assert warnings_for(listening, "a:7000,b:7000", *advertised, bound_host="0.0.0.0") == []
