"""Tests of the URLs that a node gives to clients."""

from types import SimpleNamespace
from typing import Any

import pytest

from secure_store.config import Address
from secure_store.transport.public_url import own_url, peer_url

LOCAL = ("localhost", "127.0.0.1")


def settings(own: tuple[str, ...], peer: tuple[str, ...], **flags: Any) -> tuple[Any, Any]:
    config = SimpleNamespace(**{"replica": None, "primary": None, **flags})
    return config, SimpleNamespace(current=SimpleNamespace(own_hosts=own, peer_hosts=peer))


@pytest.mark.parametrize(
    ("known", "own", "peer", "flags", "expected"),
    [
        ("10.0.0.2", ("a",), ("b",), {}, "b"),
        ("10.0.0.2", (*LOCAL, "a"), (*LOCAL, "b"), {}, "b"),
        ("10.0.0.2", ("a",), ("b", "10.0.0.2"), {}, "10.0.0.2"),
        ("10.0.0.2", ("*.x",), ("*.x",), {"replica": "https://b.x:8000"}, "b.x"),
        ("10.0.0.2", ("a", "b"), ("a", "b"), {"primary": "https://b:8000"}, "b"),
        ("10.0.0.2", ("a",), ("c",), {"replica": "https://replaced:8000"}, "c"),
        ("10.0.0.2", ("a", "b"), ("a", "b"), {}, "10.0.0.2"),
        ("10.0.0.2", (), (), {}, "10.0.0.2"),
        ("127.0.0.1", ("localhost",), ("localhost",), {}, "localhost"),
        ("forwarder", ("a",), ("b",), {}, "forwarder"),
    ],
)
def test_redirect_names_host_from_peer_certificate(known, own, peer, flags, expected) -> None:
    url = peer_url(f"https://{known}:8000", *settings(own, peer, **flags))
    assert url == f"https://{expected}:8000"


@pytest.mark.parametrize(
    ("host", "advertised", "expected"),
    [("0.0.0.0", "0.0.0.0", "a"), ("10.0.0.1", "10.0.0.1", "a"), ("0.0.0.0", "1.2.3.4", "1.2.3.4")],
)
def test_own_url_names_host_from_own_certificate(host, advertised, expected) -> None:
    flags = {"addr": Address(host, 8000), "url": f"https://{advertised}:8000"}
    assert own_url(*settings((*LOCAL, "a"), LOCAL, **flags)) == f"https://{expected}:8000"
