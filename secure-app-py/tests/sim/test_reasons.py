"""The reasons and remedies of nodes that were started in the wrong order or under a new name."""

import asyncio
import re
import shlex
from unittest import mock

import pytest

from secure_store import config
from secure_store.cli.cluster.promote import promote_command
from secure_store.node import engine
from secure_store.node.lifecycle.directory import Obstacle
from secure_store.node.lifecycle.proof import Gap
from secure_store.storage.static_access import DEMO_TOKENS
from secure_store.transport.link import ReplicationLinks
from secure_store.vendor.nodekit.lifecycle.facts import Reason
from secure_store.vendor.nodekit.observability.health_log import STARTUP_GRACE_S
from store_support.simulated_pair import SimulatedPair, simulated

pytestmark = pytest.mark.sim


async def drain_slowly(*_: object) -> bool:
    return await asyncio.sleep(1, True)


@simulated(is_started=False)
async def test_node_beside_a_single_primary_names_the_missing_flag(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    pair.make_single(b)
    b.start()
    await pair.until_written(b, "k", "v")
    a.start()
    await asyncio.sleep(5)
    assert a.node.directory.lifecycle.reason is Obstacle.NOT_THE_REPLICA
    assert b.has_logged(f"{a.name} is waiting for data")
    reason = (await pair.get(a, "/readyz")).json["reason"]
    assert (await pair.set(a, "k", "lost")).json["detail"] == reason
    await pair.stop(b)
    del b.flags["peers"]
    (b.flags["replica"],) = re.findall(r"--replica=(\S+)", reason)
    assert await pair.start() is b
    assert await pair.read(a, "k") == "v"


@simulated()
async def test_node_reports_copying_only_while_it_receives_data(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    pair.expected_errors.append("audit checkpoint")
    await pair.set(a, "k", "v")
    await asyncio.sleep(3)
    b.kill()
    b.erase()
    a.node.links.dial(None)
    with mock.patch.object(a.node.links, "dial"):
        b.start()
        await asyncio.sleep(3)
        assert b.node.directory.lifecycle.reason is Reason.AWAITING_COPY
    with (
        mock.patch.object(engine, "MAX_FIRST_COPY_LOG_BYTES", 0),
        mock.patch.object(ReplicationLinks, "drained", drain_slowly),
    ):
        a.node.links.dial(pair.url(b))
        await asyncio.sleep(1.5)
        assert b.node.directory.lifecycle.reason is Reason.COPYING
    await pair.until_ready()


@pytest.mark.parametrize("starts_first", [True, False])
@simulated()
async def test_renamed_primary_names_its_earlier_id(
    pair: SimulatedPair, starts_first: bool
) -> None:
    a, b = pair.nodes
    await pair.stop(b, a)
    a.erase()
    a.flags["id"] = "renamed"
    for node in (a, b) if starts_first else (b, a):
        node.start()
        await asyncio.sleep(STARTUP_GRACE_S + 1)
    assert a.has_logged(f"--id={a.name} ")
    assert not b.has_logged("--id=")


@simulated()
async def test_emptied_primary_names_the_promotion_of_its_replica(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    a.kill()
    a.erase()
    a.start()
    await asyncio.sleep(5)
    assert a.node.directory.lifecycle.reason is Gap.PEER_IS_REPLICA
    reason = (await pair.get(a, "/readyz")).json["reason"]
    (arguments,) = re.findall(r"`.* promote (.*)`", reason)
    lexer = shlex.shlex(arguments, posix=True)
    lexer.whitespace_split = True
    lexer.escape = ""  # On Windows, the command is for PowerShell, and its paths have backslashes.
    options = promote_command.make_context("promote", list(lexer)).params
    assert options["url"] == (pair.url(b),)
    assert str(b.files / "pinned.crt") in options["cert"]
    # This pair has real tokens and non-loopback addresses.
    assert options["token_file"] is None
    assert config.TOKEN_VARIABLE in reason
    assert "discard" not in reason


def test_command_of_a_demo_node_reads_the_public_admin_token() -> None:
    command = config.parse(["--id=a", "--addr=127.0.0.1:1"], {}).online_command("promote")
    assert config.DEMO_TOKEN_FILE.name in command
    assert DEMO_TOKENS[config.DEMO_TOKEN_FILE.read_text().strip()] == "admin"
