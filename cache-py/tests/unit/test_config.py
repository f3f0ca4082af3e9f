"""Tests of the command-line flags and their error messages."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from mesi_cache import config, server
from mesi_cache.config import Config, ConfigError
from mesi_cache.vendor.nodekit.config.settings import settings_table

SEED = [
    "--addr=127.0.0.1:8000",
    "--peers=http://127.0.0.1:8001,http://127.0.0.1:8002",
    "--capacity=10",
    "--id=nodeA",
]


def test_the_seeds_flags_are_all_that_is_needed() -> None:
    parsed = config.parse(SEED, {})
    assert parsed.members == tuple(f"http://127.0.0.1:{port}" for port in (8000, 8001, 8002))
    assert parsed.data_dir == Path("data/nodeA")
    assert (parsed.capacity, parsed.lease_ms, parsed.fsync) == (10, 2000, "interval")


def test_a_node_is_a_member_under_the_address_that_it_advertises() -> None:
    parsed = config.parse([*SEED, "--advertise_addr=a:1", "--peers=http://a:1,http://b:1"], {})
    assert (parsed.url, parsed.peers, parsed.addr.port) == ("http://a:1", ("http://b:1",), 8000)


def test_a_peer_of_another_scheme_is_named(caplog: pytest.LogCaptureFixture) -> None:
    config.parse([*SEED, "--peers=https://b:1"], {})
    assert "peer https://b:1 does not use this node's scheme, http" in caplog.text


def test_a_node_warns_when_its_log_has_its_format(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server.logs, "configure", lambda *_: caplog.clear())
    monkeypatch.setattr(
        server.process, "raise_descriptor_limit", Mock(side_effect=InterruptedError)
    )
    with pytest.raises(InterruptedError):
        server.run([*SEED, "--peers=https://b:1"])
    assert "peer https://b:1 does not use" in caplog.text


def test_a_store_may_be_in_the_home_directory() -> None:
    store = config.parse([*SEED, "--store=sqlite:~/x.db"], {}).store
    assert Path(store.removeprefix("sqlite:")) == Path.home() / "x.db"


def test_its_own_url_among_the_peers_is_ignored() -> None:
    flags = ["--addr=127.0.0.1:8000", "--id=a", "--peers=http://127.0.0.1:8000/,http://x:1"]
    assert config.parse(flags, {}).peers == ("http://x:1",)


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        (["--capacity=0"], "--capacity"),
        (["--capacity=ten"], "--capacity"),
        (["--peers=127.0.0.1:8001"], "--peers: expected http://host:port"),
        (["--peers=http://a:1,http://a:1"], "--peers: the list contains a duplicate address"),
        (["--peers=http://u@a:1"], "--peers"),
        (["--peers=http://a:1/path"], "--peers"),
        (["--lease_ms=5"], "--lease_ms"),
        (["--store=redis://127.0.0.1:6379/x"], "--store: expected redis://host:port/NUMBER"),
        (["--store=redis://127.0.0.1:6379?timeout=3"], "--store: a Redis URL accepts only"),
        (["--store=redis://127.0.0.1:99999"], "--store: expected redis://host"),
        (["--store=http://"], "--store: expected http://host"),
        (["--store=http://origin/path?query"], "--store: an origin's URL"),
        (["--store=http://user:word@origin"], "--store: an origin's URL"),
        (["--store=ftp://origin"], "--store: expected memory, sqlite:PATH"),
        (["--store=sqlite:"], "--store"),
        (["--store=sqlite:/no/such/place/x.db"], "--store: no such directory"),
        (["--store=disk"], "--store"),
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
def test_what_is_wrong_is_said_in_one_line(flags: list[str], says: str) -> None:
    with pytest.raises(ConfigError, match=says) as caught:
        config.parse(SEED + flags, {})
    assert "\n" not in str(caught.value)


def test_the_manual_lists_every_flag_as_it_is() -> None:
    page = Path(__file__).parents[2] / "docs" / "operating.md"
    assert settings_table(Config) in page.read_text(encoding="utf-8")
