"""Tests of a node's decision about its data directory (guarantee 10)."""

from pathlib import Path
from unittest import mock

import msgspec
import pytest

from lock_manager.config import parse
from lock_manager.core.log_report import LogReport
from lock_manager.node.lifecycle.closed_directory import ClosedDirectory
from lock_manager.vendor.nodekit.lifecycle.facts import Condition, Report, State


async def test_leader_of_a_closed_store_does_not_justify_a_repair(tmp_path: Path) -> None:
    peers = "127.0.0.1:8000,127.0.0.1:8001,127.0.0.1:8002"
    flags = ["--id=node1", "--addr=127.0.0.1:8000", f"--peers={peers}", f"--data_dir={tmp_path}"]
    directory = ClosedDirectory(parse(flags, {}))
    await directory.open_store().close()
    following_a_leader = mock.Mock(members=tuple, position=int, find_missing_proof=lambda _: None)
    directory.lifecycle.open(following_a_leader)
    await directory.lifecycle.close()
    (tmp_path / "raft.sqlite3").write_bytes(b"damaged")
    lifecycle = directory.lifecycle
    lifecycle.load(directory.inspect())
    assert (lifecycle.condition, lifecycle.state) == (Condition.DAMAGED, State.WAITING)


@pytest.mark.parametrize("flags", [["--join=127.0.0.1:8000"], []])
def test_stale_report_does_not_outdate_the_log_of_a_joining_node(
    tmp_path: Path, flags: list[str]
) -> None:
    directory = ClosedDirectory(
        parse(["--id=new", "--addr=127.0.0.1:8003", f"--data_dir={tmp_path}", *flags], {})
    )
    directory.lifecycle.load(directory.inspect())
    detail = msgspec.msgpack.encode(LogReport(term=6, stores={"new": ""}))
    leader = Report(member="node1", cluster_id="c", condition=Condition.INTACT, detail=detail)
    # Without --join, the node could have formed a cluster of its own since the inspection.
    assert (directory.find_rollback(leader, term=7) is None) == bool(flags)
