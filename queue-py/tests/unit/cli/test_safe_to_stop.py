"""Tests for `status --safe_to_stop` with the responses of release 0.4.0."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from click.testing import CliRunner

from message_queue.cli.main import main
from message_queue.vendor.nodekit.client import admin_client

ADDRESSES = [f"127.0.0.1:{port}" for port in (8000, 8001, 8002)]
URLS = [f"http://{address}" for address in ADDRESSES]


@pytest.mark.parametrize(
    ("node", "remaining", "exit_code"), [("node0", 0, 0), ("node0", 5, 1), ("node2", 5, 0)]
)
def test_repairing_node_counts_toward_no_quorum(
    monkeypatch: pytest.MonkeyPatch, node: str, remaining: int, exit_code: int
) -> None:
    rows = [
        {"id": f"node{n}", "url": url, "status": {"position": n, "ready": True, "disk": "ok"}}
        for n, url in enumerate(URLS)
    ]
    members = [{"addr": address, "position": n} for n, address in enumerate(ADDRESSES)]

    async def request(urls: Sequence[str], _method: str, path: str, **_: object) -> object:
        return {
            "/nodes": {"nodes": rows},
            "/ring": {"change": None, "nodes": members, "partitions": []},
            "/metrics": {"partitions_repairing": remaining if urls[0] == URLS[2] else 0},
        }[path]

    monkeypatch.setattr(admin_client, "request", request)
    arguments = ["status", f"--url={URLS[0]}", f"--safe_to_stop={node}"]
    assert CliRunner().invoke(main, arguments, catch_exceptions=False).exit_code == exit_code
