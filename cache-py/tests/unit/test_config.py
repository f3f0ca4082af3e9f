"""Tests of the command-line flags and their error messages."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from mesi_cache import config, server
from mesi_cache.config import ConfigError

WALKTHROUGH_FLAGS = [
    "--addr=127.0.0.1:8000",
    "--peers=http://127.0.0.1:8001,http://127.0.0.1:8002",
    "--capacity=10",
    "--id=nodeA",
]
OWN_FLAGS = [flag for flag in WALKTHROUGH_FLAGS if not flag.startswith("--peers")]


def test_walkthrough_flags_are_sufficient() -> None:
    parsed = config.parse(WALKTHROUGH_FLAGS, {})
    assert parsed.members == tuple(f"http://127.0.0.1:{port}" for port in (8000, 8001, 8002))
    assert parsed.data_dir == Path("data/nodeA")
    assert (parsed.capacity, parsed.lease_ms, parsed.fsync) == (10, 2000, "commit")


@pytest.mark.parametrize(
    ("flags", "syncs_writes"),
    [
        ([], True),
        (["--fsync=always"], True),
        (["--fsync=interval"], False),
        (["--fsync=interval", "--write_policy=through"], True),
        (["--write_policy=back_unsafe"], False),
        (["--store=memory"], False),
    ],
)
def test_writes_are_synced_unless_a_flag_says_otherwise(
    flags: list[str], syncs_writes: bool
) -> None:
    assert config.parse([*WALKTHROUGH_FLAGS, *flags], {}).syncs_writes is syncs_writes


def test_advertised_address_is_the_member_url() -> None:
    parsed = config.parse(
        [*OWN_FLAGS, "--advertise_addr=a:1", "--insecure", "--peers=http://a:1,http://b:1"],
        {},
    )
    assert (parsed.url, parsed.peers, parsed.addr.port) == ("http://a:1", ("http://b:1",), 8000)


def test_warns_about_peer_with_different_scheme(caplog: pytest.LogCaptureFixture) -> None:
    config.parse([*OWN_FLAGS, "--peers=https://b:1"], {})
    assert "peer https://b:1 does not use this node's scheme, http" in caplog.text


def test_warnings_are_logged_after_logging_is_configured(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first mock discards earlier log records, and the second aborts the startup."""
    monkeypatch.setattr(server.logs, "configure", lambda *_, **__: caplog.clear())
    monkeypatch.setattr(
        server.process, "raise_descriptor_limit", Mock(side_effect=InterruptedError)
    )
    with pytest.raises(InterruptedError):
        server.run([*OWN_FLAGS, "--peers=https://b:1"])
    assert "peer https://b:1 does not use" in caplog.text


def test_store_path_expands_home_directory() -> None:
    store = config.parse([*WALKTHROUGH_FLAGS, "--store=sqlite:~/x.db"], {}).store
    assert Path(store.removeprefix("sqlite:")) == Path.home() / "x.db"


def test_own_url_in_peers_is_ignored() -> None:
    flags = ["--addr=127.0.0.1:8000", "--id=a", "--peers=http://127.0.0.1:8000/,http://x:1"]
    assert config.parse(flags, {}).peers == ("http://x:1",)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--capacity=0"], "--capacity"),
        (["--capacity=ten"], "--capacity"),
        (["--peers=a:1,http://a:1"], "--peers: the list contains a duplicate address"),
        (["--peers=http://a:1,http://a:1"], "--peers: the list contains a duplicate address"),
        (["--peers=http://u@a:1"], "--peers"),
        (["--peers=http://a:1/path"], "--peers"),
        (["--lease_ms=5"], "--lease_ms"),
        (["--store=redis://127.0.0.1:6379/x"], "--store: expected redis://host:port/NUMBER"),
        (["--store=redis://127.0.0.1:6379?timeout=3"], "--store: a Redis URL accepts only"),
        (["--store=redis://127.0.0.1:99999"], "--store: expected redis://host"),
        (["--store=rediss://127.0.0.1?ssl_cert_reqs=none"], "--store: a Redis URL accepts only"),
        (["--store=rediss://127.0.0.1?ssl_ca_certs="], "--store: cannot load ssl_ca_certs"),
        (["--store=redis://127.0.0.1?ssl_ca_certs=ca.pem"], "--store: ssl_ca_certs: use rediss://"),
        (["--store=http://origin?ssl_ca_certs=ca.pem"], "--store: ssl_ca_certs: use https://"),
        (["--store=http://"], "--store: expected http://host"),
        (["--store=http://origin/path?query"], "--store: an origin's URL"),
        (["--store=http://user:word@origin"], "--store: an origin's URL"),
        (["--store=ftp://origin"], "--store: expected memory, sqlite:PATH"),
        (["--store=sqlite:"], "--store"),
        (["--store=sqlite:/no/such/place/x.db"], "--store: no such directory"),
        (["--store=disk"], "--store"),
        (["--copies=3"], "--copies"),
        (["--copies=2", "--store=http://origin"], "--copies: 2 needs SQLite or memory"),
        (["--store_bytes=0"], "--store_bytes"),
        (["--store_bytes=1000", "--store=http://origin"], "--store_bytes: cannot limit"),
        (["--write_policy=never"], "--write_policy"),
        (["--policy=fifo"], "--policy"),
        (["--write_policy=back_unsafe", "--fsync=always"], "--fsync"),
        (["--fsync=never"], "--fsync"),
        (["--addr=0.0.0.0:8000"], "non-loopback address"),
        (["--dial=http://a:1=http://b:1"], "--dial"),
        (["--advertise_addr=0.0.0.0:1"], "--advertise_addr"),
        (["--peers=http://LOCALHOST:8000"], "is this node"),
        (["--cap=3"], "--cap"),
    ],
)
def test_invalid_flag_gives_one_line_error(flags: list[str], message: str) -> None:
    with pytest.raises(ConfigError, match=message) as caught:
        config.parse(OWN_FLAGS + flags, {})
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("peers", "join", "expected"),
    [
        ("a:1,b:1", "a:1,b:1", (("http://b:1",), ())),
        ("http://a:1,b:1", "b:1", (("http://b:1",), ())),
        ("b:1,c:1", "b:1", ((), ("http://b:1",))),
        # A list that names only this node counts as absent.
        ("a:1", "b:1", ((), ("http://b:1",))),
        ("b:1", "a:1", (("http://b:1",), ())),
    ],
)
def test_peers_decides_whether_node_joins(peers: str, join: str, expected: object) -> None:
    flags = [
        *OWN_FLAGS,
        "--advertise_addr=a:1",
        "--insecure",
        f"--peers={peers}",
        f"--join={join}",
    ]
    parsed = config.parse(flags, {})
    assert (parsed.peers, parsed.join) == expected


def test_initial_node_rejects_the_address_of_another_cluster() -> None:
    flags = [
        *OWN_FLAGS,
        "--advertise_addr=a:1",
        "--insecure",
        "--peers=a:1,b:1",
        "--join=c:1",
    ]
    with pytest.raises(config.ConfigError, match="http://c:1 is not in --peers"):
        config.parse(flags, {})
