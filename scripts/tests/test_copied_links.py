"""Addresses as an editor copies them, `[http://a:1](http://a:1)`, work in every flag."""

from collections.abc import Callable
from typing import Any

import pytest

import lock_manager.config
import mesi_cache.config
import message_queue.config
import secure_store.config


def link(*ports: int, scheme: str = "http") -> str:
    urls = [f"{scheme}://127.0.0.1:{port}" for port in ports]
    return ",".join(f"[{url}]({url})" for url in urls)


LOCK = {
    "raft_addr": link(7000),
    "http_addr": link(8000),
    "peers": link(7000, 7001),
    "peer_http_addrs": link(8000, 8001),
    "advertise_raft_addr": link(7000),
    "advertise_http_addr": link(8000),
}
CACHE = {"addr": link(8000), "store": link(9000)}


@pytest.mark.parametrize(
    ("parse", "flags"),
    [
        (lock_manager.config.parse, LOCK),
        (message_queue.config.parse, {"addr": link(8000), "peers": link(8000, 8001)}),
        (message_queue.config.parse, {"addr": link(8000), "join": link(8001, 8002)}),
        (
            mesi_cache.config.parse,
            CACHE | {"peers": link(8001, 8002), "dial": f"{link(8001)}={link(9001)}"},
        ),
        (mesi_cache.config.parse, CACHE | {"join": link(8001)}),
        (
            secure_store.config.parse,
            {"addr": link(8000, scheme="https"), "replica": link(8001, scheme="https")},
        ),
        (
            secure_store.config.parse,
            {
                "addr": link(8000),
                "primary": link(8001, scheme="https"),
                "advertise_url": link(8000, scheme="https"),
            },
        ),
    ],
)
def test_a_copied_link_means_its_target(parse: Callable[..., Any], flags: dict[str, str]) -> None:
    config = parse(["--id=node1", *(f"--{name}={text}" for name, text in flags.items())], {})
    assert "](" not in repr(config)
    assert "8001" in repr(config)
