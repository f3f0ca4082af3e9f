"""Tests of command-line parsing and configuration errors."""

import pytest

from lock_manager.config import Address, ConfigError, parse

README_FLAGS = {
    "--id": "node1",
    "--raft_addr": "127.0.0.1:7000",
    "--http_addr": "127.0.0.1:8000",
    "--peers": "127.0.0.1:7000,127.0.0.1:7001,127.0.0.1:7002",
    "--peer_http_addrs": "127.0.0.1:8000,127.0.0.1:8001,127.0.0.1:8002",
}


def argv(**changes: str | None) -> list[str]:
    """Return the README's flags with `changes` applied. A value of `None` omits that flag."""
    flags: dict[str, str | None] = {
        **README_FLAGS,
        **{f"--{name}": value for name, value in changes.items()},
    }
    return [f"{flag}={value}" for flag, value in flags.items() if value is not None]


def test_readme_flags_give_expected_defaults() -> None:
    config = parse(argv(id="node2", raft_addr="127.0.0.1:7001", http_addr="127.0.0.1:8001"), {})
    assert config.position == 2
    assert config.data_dir.parts == ("data", "node2")
    assert config.peers[2] == Address("127.0.0.1", 7002)
    assert not config.join
    assert config.scheme == "http"
    assert config.cluster_secret is None


@pytest.mark.parametrize(
    ("changes", "fragment"),
    [
        ({"id": None}, "--id"),
        ({"id": "../x"}, "--id"),
        ({"id": ""}, "--id"),
        ({"raft_addr": "7000"}, "--raft_addr"),
        ({"raft_addr": "https://127.0.0.1:7000"}, "--raft_addr"),
        ({"http_addr": "127.0.0.1:0"}, "--http_addr"),
        ({"http_addr": "127.0.0.1:99999"}, "--http_addr"),
        ({"peers": "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003"}, "--peers"),
        ({"peers": "127.0.0.1:7000,127.0.0.1:7000,127.0.0.1:7002"}, "--peers"),
        ({"peers": "127.0.0.1:7000,127.0.0.1:7001"}, "--peer_http_addrs"),
        (
            {"peer_http_addrs": "127.0.0.1:8001,127.0.0.1:8000,127.0.0.1:8002"},
            "--peer_http_addrs",
        ),
        (
            {"peer_http_addrs": "127.0.0.1:8000,127.0.0.1:7002,127.0.0.1:8002"},
            "have an address in common",
        ),
        ({"heartbeat_ms": "0"}, "--heartbeat_ms"),
        ({"heartbeat_ms": "200"}, "--election_timeout_ms"),
        ({"election_timeout_ms": "-1"}, "--election_timeout_ms"),
        ({"lock_delay_ms": "soon"}, "--lock_delay_ms"),
        ({"max_body_bytes": "0"}, "--max_body_bytes"),
        ({"log_format": "xml"}, "--log_format"),
        ({"tls_cert": __file__}, "--tls_key"),
        ({"cluster_secret_file": "/nowhere/secret"}, "--cluster_secret_file"),
        ({"unknown": "1"}, "--unknown"),
    ],
)
def test_invalid_flag_gives_one_line_error_naming_it(
    changes: dict[str, str | None], fragment: str
) -> None:
    with pytest.raises(ConfigError) as error:
        parse(argv(**changes), {})
    assert fragment in str(error.value)
    assert "\n" not in str(error.value)


def test_non_loopback_address_requires_credentials() -> None:
    changes = {
        "http_addr": "0.0.0.0:8000",
        "peer_http_addrs": "0.0.0.0:8000,127.0.0.1:8001,127.0.0.1:8002",
    }
    with pytest.raises(ConfigError, match="non-loopback address"):
        parse(argv(**changes), {})
    with pytest.raises(ConfigError, match="--tokens_file"):
        parse(argv(**changes), {"CLUSTER_SECRET": "s"})
    assert parse([*argv(**changes), "--insecure"], {}).cluster_secret is None
    assert "s3cret" not in repr(parse(argv(), {"CLUSTER_SECRET": "s3cret"}))


def test_advertised_address_may_differ_from_listening_address() -> None:
    listening = {"raft_addr": "0.0.0.0:7000", "http_addr": "0.0.0.0:8000"}
    advertised = {
        "advertise_raft_addr": "one.example:7100",
        "advertise_http_addr": "one.example:8100",
        "peers": "one.example:7100,two.example:7100",
        "peer_http_addrs": "one.example:8100,two.example:8100",
    }
    config = parse([*argv(**listening, **advertised), "--insecure"], {})
    assert config.position == 1
    assert str(config.http_addr) == "0.0.0.0:8000"
    assert str(config.public_http_addr) == "one.example:8100"
    assert parse(argv(), {}).public_http_addr == Address("127.0.0.1", 8000)
    advertised["advertise_raft_addr"] = "three.example:7100"
    with pytest.raises(ConfigError, match=r"three\.example:7100"):
        parse([*argv(**listening, **advertised), "--insecure"], {})


def test_node_in_peers_ignores_join_addresses() -> None:
    config = parse(argv(join="127.0.0.1:7001"), {})
    assert (config.position, len(config.peers), bool(config.join)) == (1, 3, False)


@pytest.mark.parametrize("peers", ["127.0.0.1:7000", "127.0.0.1:7000,127.0.0.1:7001"])
def test_initial_node_rejects_the_address_of_another_cluster(peers: str) -> None:
    with pytest.raises(ConfigError, match=r"127\.0\.0\.1:7009 is not in --peers"):
        parse(argv(peers=peers, peer_http_addrs=None, join="127.0.0.1:7009"), {})


def test_node_outside_peers_ignores_both_peer_lists() -> None:
    flags = {"raft_addr": "127.0.0.1:7003", "http_addr": "127.0.0.1:8003", "join": "127.0.0.1:7001"}
    assert parse(argv(**flags), {}) == parse(argv(**flags, peers=None, peer_http_addrs=None), {})


def test_bare_join_takes_position_from_peers() -> None:
    config = parse([*argv(), "--join"], {})
    assert (config.position, config.join) == (1, True)
