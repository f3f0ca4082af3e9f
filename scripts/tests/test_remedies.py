"""Make newcomers' mistakes on real nodes, and follow each remedy exactly as it is printed."""

from __future__ import annotations

import re
import shutil
import sys

import pytest

from scripts.tests.student_terminal import FRESH_START, Terminal

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.full,
    pytest.mark.skipif(sys.platform == "win32", reason="the commands are pasted into bash"),
]

SERVICES = ("lock", "queue", "cache", "secure")
CASES = []


def mistake(*services):
    """Register a scenario for the given services, or for all."""

    def register(scenario):
        for service in services or SERVICES:
            CASES.append(pytest.param(service, scenario, id=f"{service}-{scenario.__name__}"))

    return register


def join(terminal, node, message):
    """Restart a node with `--join` instead of its lists of peers, as the message advises."""
    printed = re.search(r"--join=(\S*\d)", message)
    terminal.stop(node)
    address = printed[1] if printed else terminal.addresses[0]
    terminal.start(node, join=address, peers=None, peer_http_addrs=None)
    terminal.wait_until_ready(node)


def lose_majority(terminal):
    terminal.use_cluster()
    terminal.delete(*range(terminal.size - 1))
    terminal.start(terminal.size - 1)
    terminal.wait(lambda: terminal.request(terminal.size - 1, "/healthz")[0] == 200)
    terminal.start(*range(terminal.size - 1))


@mistake()
def discard_everything(terminal):
    lose_majority(terminal)
    assert "copying" not in terminal.wait_for(0, FRESH_START)
    terminal.stop()
    shutil.rmtree(terminal.directory / "data")
    terminal.start()
    terminal.wait_until_ready()


@mistake()
def unprepared_directory(terminal):
    terminal.size = 1
    flags = {"require_prepared_dir": "yes", "dataDir": "student's $data"}
    terminal.start(**flags)
    terminal.follow(terminal.wait_for(0, "--prepare"), "doctor")
    terminal.start(**flags)
    terminal.wait_until_ready()


@mistake()
def wrong_directory(terminal):
    terminal.size = 1
    terminal.use_cluster()
    output = terminal.run(terminal.argv("doctor", "--data_dir", "data"), exit_code=2)
    assert "intact" in terminal.follow(output, "doctor")
    terminal.start(id="renamed", dataDir="data/node0")
    assert "--id" in terminal.wait_for(0, FRESH_START)
    for service in sorted({*SERVICES} - {terminal.service}):
        terminal.service = service
        terminal.start()
        message = terminal.wait_for(0, "belongs to the service")
        assert FRESH_START in message
        assert "identity.json" not in message


@mistake()
def forgotten_node(terminal):
    terminal.size = 1
    terminal.start()
    terminal.wait_until_ready()
    status, body = terminal.request(0, "/route-of-another-service", {"queue": "a"})
    assert (status, body["error"]) == (404, "Not found")
    assert terminal.service in body["detail"].lower()
    assert "/docs" in body["detail"]
    terminal.start()
    terminal.wait_for(0, "already in use. Stop the node or the service")


@mistake("lock", "queue", "cache")
def longer_peer_list(terminal):
    terminal.use_cluster()
    terminal.size = 4
    terminal.start()
    message = terminal.wait_for(3, "stored member list")
    assert "--join" in message
    assert FRESH_START in message
    assert "copying" not in message
    join(terminal, 3, message)
    terminal.wait_until_ready()


@mistake("lock")
def one_node_becomes_three(terminal):
    terminal.size = 1
    terminal.use_cluster()
    terminal.size = 3
    terminal.start()
    for node in (1, 2):
        join(terminal, node, terminal.wait_for(node, "stored member list"))


@mistake("lock")
def recover_on_the_last_node(terminal):
    lose_majority(terminal)
    terminal.follow(terminal.wait_for(2, "recover"), "recover")
    for node in (0, 1):
        join(terminal, node, terminal.wait_for(node, "stored member list"))
    terminal.wait_until_ready()


@mistake("lock")
def salvage_all_nodes(terminal):
    terminal.use_cluster()
    for node in range(3):
        (terminal.path(node) / "commits").unlink()
    terminal.start()
    messages = [terminal.wait_for(node, "doctor") for node in range(3)]
    terminal.stop()
    for message in messages:
        terminal.follow(terminal.follow(message, "doctor", exit_code=1), "--accept_data_loss")
    terminal.start()
    terminal.wait_until_ready()


@mistake("lock")
def single_node_without_backup(terminal):
    terminal.size = 1
    terminal.use_cluster()
    (terminal.path(0) / "raft.sqlite3").write_bytes(b"damaged")
    terminal.start()
    output = terminal.follow(terminal.wait_for(0, "--await_restore"), "doctor", exit_code=1)
    assert "No usable log" in output
    terminal.delete(0)
    terminal.start(await_restore="yes")
    terminal.wait_for(0, "Waiting for restore")
    terminal.follow(terminal.request(0, "/locks")[1]["detail"], "raise-tokens")
    terminal.wait_until_ready()


@mistake("lock")
def join_without_cluster_secret(terminal):
    terminal.size = 1
    create = terminal.argv("token", "create", "admin", "--file=tokens.json", "--right=admin")
    terminal.env["LOCK_MANAGER_TOKEN"] = terminal.run(create).split()[0]
    terminal.start(tokens_file="tokens.json")
    terminal.start(
        1,
        tokens_file="tokens.json",
        join=terminal.raft_addresses[0],
        peers=None,
        peer_http_addrs=None,
    )
    terminal.follow(terminal.wait_for(1, "LOCK_MANAGER_TOKEN"), "members add")
    terminal.wait_until_ready()


@pytest.mark.parametrize(("service", "scenario"), CASES)
def test_remedy_works_as_printed(service, scenario, tmp_path):
    with Terminal(service, tmp_path) as terminal:
        scenario(terminal)
