"""Tests of the combinations of `--peers` and `--join`."""

import pytest

from message_queue.config import parse


@pytest.mark.parametrize(
    ("peers", "join", "position", "joins"),
    [
        ("a:1,b:1", "a:1,b:1", 1, False),
        ("a:1,c:1", "a:1,c:1", -1, True),
        ("a:1,b:1", "a:1", 1, True),  # The node lists itself only in `--peers`.
        ("b:1", "a:1,b:1", 0, True),  # The node must not start a cluster of its own.
    ],
)
def test_both_flags(peers: str, join: str, position: int, joins: bool) -> None:
    flags = ["--id=b", "--addr=127.0.0.1:1", "--advertise_addr=b:1", "--insecure"]
    config = parse([*flags, f"--peers={peers}", f"--join={join}"], {})
    assert (config.position, bool(config.join)) == (position, joins)
    assert bool(config.peers) == (position >= 0)
