"""Tests for `status --safe_to_stop`."""

import pytest
from click.testing import CliRunner, Result

from message_queue.cli.main import main
from message_queue.vendor.nodekit.client import admin_client

ADDRESSES = [f"127.0.0.1:{port}" for port in (8000, 8001, 8002)]
URLS = [f"http://{address}" for address in ADDRESSES]


def check_node(monkeypatch: pytest.MonkeyPatch, node: str, **fields: object) -> Result:
    """Run the command against three ready nodes whose statuses also have `fields`."""
    status = {"ready": True, "disk": "ok", **fields}
    rows = [
        {"id": f"node{n}", "url": url, "status": {"position": n, **status}}
        for n, url in enumerate(URLS)
    ]
    members = [{"addr": address, "position": n} for n, address in enumerate(ADDRESSES)]

    async def request(_urls: object, _method: str, path: str, **_: object) -> object:
        return {
            "/nodes": {"nodes": rows},
            "/ring": {"change": None, "nodes": members, "partitions": []},
        }[path]

    monkeypatch.setattr(admin_client, "request", request)
    arguments = ["status", f"--url={URLS[0]}", f"--safe_to_stop={node}"]
    return CliRunner().invoke(main, arguments, catch_exceptions=False)


@pytest.mark.parametrize(
    ("node", "lagging", "exit_code"), [("node0", [], 0), ("node0", [2], 1), ("node2", [2], 0)]
)
def test_lagging_node_counts_toward_no_quorum(
    monkeypatch: pytest.MonkeyPatch, node: str, lagging: list[int], exit_code: int
) -> None:
    result = check_node(monkeypatch, node, lagging=lagging, directory={"state": "serving"})
    assert result.exit_code == exit_code
