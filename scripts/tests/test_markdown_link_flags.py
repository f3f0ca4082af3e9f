"""Every address flag accepts a Markdown link such as `[http://a:1](http://a:1)`.

Some editors turn URLs into links when a command is copied from a document.
"""

from collections.abc import Callable
from typing import Any

import pytest

import lock_manager.config
import mesi_cache.config
import message_queue.config
import secure_store.config


def markdown_links(*ports: int, scheme: str = "http") -> str:
    urls = [f"{scheme}://127.0.0.1:{port}" for port in ports]
    return ",".join(f"[{url}]({url})" for url in urls)


LOCK_FLAGS = {
    "raft_addr": markdown_links(7000),
    "http_addr": markdown_links(8000),
    "peers": markdown_links(7000, 7001),
    "peer_http_addrs": markdown_links(8000, 8001),
    "advertise_raft_addr": markdown_links(7000),
    "advertise_http_addr": markdown_links(8000),
}
CACHE_FLAGS = {"addr": markdown_links(8000), "store": markdown_links(9000)}


@pytest.mark.parametrize(
    ("parse", "flags"),
    [
        (lock_manager.config.parse, LOCK_FLAGS),
        (
            message_queue.config.parse,
            {"addr": markdown_links(8000), "peers": markdown_links(8000, 8001)},
        ),
        (
            message_queue.config.parse,
            {"addr": markdown_links(8000), "join": markdown_links(8001, 8002)},
        ),
        (
            mesi_cache.config.parse,
            CACHE_FLAGS
            | {
                "peers": markdown_links(8001, 8002),
                "dial": f"{markdown_links(8001)}={markdown_links(9001)}",
            },
        ),
        (mesi_cache.config.parse, CACHE_FLAGS | {"join": markdown_links(8001)}),
        (
            secure_store.config.parse,
            {
                "addr": markdown_links(8000, scheme="https"),
                "replica": markdown_links(8001, scheme="https"),
            },
        ),
        (
            secure_store.config.parse,
            {
                "addr": markdown_links(8000),
                "primary": markdown_links(8001, scheme="https"),
                "advertise_url": markdown_links(8000, scheme="https"),
            },
        ),
    ],
)
def test_markdown_link_is_parsed_as_its_target(
    parse: Callable[..., Any], flags: dict[str, str]
) -> None:
    config = parse(["--id=node1", *(f"--{name}={text}" for name, text in flags.items())], {})
    assert "](" not in repr(config)
    assert "8001" in repr(config)  # Every case has a peer on this port.
