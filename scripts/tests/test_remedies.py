"""Make newcomers' mistakes on real nodes, and follow each remedy exactly as it is printed."""

import re
import shutil
import sys
import threading
from contextlib import chdir
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from unittest import mock

import pytest

from scripts.tests.student_terminal import FRESH_START, Terminal
from secure_store.config import parse
from secure_store.core.access.token_quotas import describe_remedy
from secure_store.vendor.nodekit.config.errors import ConfigError
from secure_store.vendor.nodekit.system import remedies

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
    if moved := re.search(r"move (\S+) away", message):
        (terminal.directory / moved[1]).rename(terminal.directory / f"unused{node}")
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
def mistyped_subcommand(terminal):
    assert "main.py --help" in terminal.run(terminal.argv("docter"), exit_code=2)
    assert "\n  doctor " in terminal.run(terminal.argv("--help"))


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


@mistake("lock", "cache")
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


@mistake("lock", "queue", "cache")
def tokens_without_cluster_secret(terminal):
    terminal.size = 1
    terminal.start(advertise_addr="node.invalid:1", peers=None, peer_http_addrs=None)
    terminal.follow(terminal.wait_for(0, "non-loopback"), "token create")
    terminal.start(tokens_file="tokens.json")
    (command,) = re.findall("`([^`]+)`", terminal.wait_for(0, "needs a cluster secret"))
    terminal.run(["bash", "-c", command])
    assert (terminal.directory / "cluster.secret").stat().st_mode & 0o077 == 0
    terminal.start(tokens_file="tokens.json", cluster_secret_file="cluster.secret")
    terminal.wait_until_ready()


@mistake("queue")
def longer_list_is_undone(terminal):
    terminal.use_cluster()
    terminal.size = 4
    terminal.start()
    for node in range(3):
        message = terminal.wait_for(node, "stored member list")
        assert "--join" in message
        assert FRESH_START in message
    terminal.size = 3
    terminal.start()
    message = terminal.wait_for(3, "stored member list")
    assert "delete data/node3" in message
    assert "copying" not in message
    terminal.stop(3)
    terminal.delete(3)
    terminal.start(3, join=re.search(r"--join=(\S+)", message)[1], peers=None)
    terminal.wait_until_ready()


@mistake("queue")
def accept_lost_majority(terminal):
    lose_majority(terminal)
    assert FRESH_START in terminal.wait_for(2, "lack their data")
    message = terminal.wait_for(0, "--accept_data_loss")
    terminal.stop(0)
    terminal.follow(message, "doctor")
    terminal.start(0)
    terminal.wait_until_ready()


@mistake("queue")
def accept_missing_segment(terminal):
    terminal.size = 1
    terminal.use_cluster()
    (terminal.path(0) / "log/segment-00000001.log").unlink()
    terminal.start()
    terminal.follow(terminal.wait_for(0, FRESH_START), "doctor")
    terminal.start()
    terminal.wait_until_ready()


@mistake("queue")
def acknowledge_automatic_salvage(terminal):
    terminal.size = 1
    terminal.start()
    terminal.wait_until_ready()
    for body in ("first body", "second body"):
        assert terminal.request(0, "/produce", {"queue": "a", "body": body})[0] == 201
    terminal.stop()
    segment = terminal.path(0) / "log/segment-00000001.log"
    segment.write_bytes(segment.read_bytes().replace(b"first body", b"wrong body"))
    terminal.start()
    warning = terminal.wait_for(0, "may have been lost")
    terminal.stop()
    advice = terminal.run(terminal.argv("doctor", "--data_dir", "data/node0"))
    for message in (advice, warning):
        terminal.follow(message, "--accept_data_loss")
    terminal.start()
    terminal.wait_until_ready()
    assert "lost" not in terminal.message(0)


@mistake("cache")
def accept_emptied_directories(terminal):
    terminal.size = 2
    lose_majority(terminal)
    message = terminal.wait_for(0, "--accept_data_loss")
    terminal.stop(0)
    terminal.follow(message, "doctor")
    terminal.start(0)
    terminal.wait_until_ready()


@mistake("cache")
def keep_the_intact_member(terminal):
    lose_majority(terminal)
    messages = [terminal.wait_for(node, "only this node's keys") for node in (0, 1)]
    terminal.stop(0, 1)
    for message in messages:
        terminal.follow(message, "--accept_data_loss")
    terminal.start(0, 1)
    terminal.wait_until_ready()


@mistake("cache")
def salvage_external_database(terminal):
    terminal.size = 1
    store = "sqlite:my values.db"
    terminal.use_cluster(store=store)
    (terminal.directory / "my values.db").unlink()
    terminal.start(store=store)
    message = terminal.wait_for(0, "--accept_data_loss")
    assert FRESH_START in message
    terminal.follow(message, "--store")
    terminal.use_cluster(store=store)
    (terminal.directory / "my values.db").unlink()
    output = terminal.run(terminal.argv("doctor", "--data_dir", "data/node0"), exit_code=1)
    terminal.follow(output, "--accept_data_loss")
    terminal.start(store=store)
    terminal.wait_until_ready()


@mistake("cache")
def clear_warning_about_a_loss(terminal):
    class EmptyOrigin(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_error(404)

        do_HEAD = do_GET

    origin = terminal.enter_context(ThreadingTCPServer(("127.0.0.1", 0), EmptyOrigin))
    origin.daemon_threads = True
    threading.Thread(target=origin.serve_forever).start()
    terminal.callback(origin.shutdown)
    store = f"http://127.0.0.1:{origin.server_address[1]}"
    terminal.size = 2
    terminal.use_cluster(store=store)
    terminal.delete(0)
    terminal.start(1, store=store)
    terminal.wait_until_ready()
    terminal.start(0, store=store)
    message = terminal.wait_for(0, "To clear this warning")
    terminal.stop(0)
    terminal.follow(message, "doctor")
    terminal.start(0, store=store)
    terminal.wait_until_ready()
    assert "To clear this warning" not in terminal.message(0)


def write_secret(terminal, node):
    terminal.wait(lambda: terminal.request(node, "/set", {"key": "k", "value": "v"})[0] == 200)


def wait_for_log(terminal, node, phrase):
    log = terminal.nodes[node].log
    return terminal.wait(lambda: phrase in (text := log.read_text("utf-8")) and text)


@mistake("secure")
def promote_the_replica(terminal):
    lose_majority(terminal)
    terminal.follow(terminal.wait_for(0, "promote"), "promote")
    terminal.wait_until_ready()


@mistake("secure")
def primary_stays_down(terminal):
    terminal.use_cluster()
    terminal.start(1)
    terminal.follow(terminal.wait_for(1, "promote"), "promote")
    terminal.wait_for(1, "empty replacement")
    terminal.delete(0)
    terminal.start(0)
    write_secret(terminal, 1)


@mistake("secure")
def single_node_gains_a_replica(terminal):
    terminal.start(1)
    peers = re.search(r"--peers=(\S+)", terminal.wait_for(1, "new single node"))[1]
    terminal.stop(1)
    terminal.start(1, peers=peers)
    write_secret(terminal, 1)
    terminal.start(0)
    message = terminal.wait_for(0, "already a primary")
    terminal.stop(1)
    terminal.start(1, replica=re.search(r"--replica=(\S+)", message)[1])
    terminal.wait(lambda: terminal.request(0, "/get?key=k")[0] == 200)


@mistake("secure")
def renamed_primary(terminal):
    terminal.use_cluster()
    terminal.start(0, id="renamed")
    terminal.wait_for(0, "Start that node")
    terminal.start(1)
    assert FRESH_START in terminal.wait_for(0, "--id=node0")
    terminal.stop(0)
    terminal.start(0)
    terminal.wait(lambda: terminal.request(0, "/replication")[1].get("link") == "live")


@mistake("secure")
def copy_without_its_peer(terminal):
    terminal.use_cluster()
    shutil.copytree(terminal.path(0), terminal.directory / "copy")
    terminal.start(0, dataDir="copy")
    terminal.follow(wait_for_log(terminal, 0, "promote"), "promote")
    terminal.wait(lambda: terminal.request(0, "/list")[0] == 200)


@mistake("secure")
def own_keys_and_salvage(terminal):
    terminal.size = 1
    for name in ("old.key", "new.key"):
        terminal.run(terminal.argv("key", "make", name))
    flags = {"cert": "my.crt", "key": "my.key", "master_key_file": "old.key"}
    terminal.start(**flags)
    terminal.follow(terminal.wait_for(0, "creates both"), "cert")
    terminal.start(**flags)
    write_secret(terminal, 0)
    (terminal.directory / "new.key").replace(terminal.directory / "old.key")
    terminal.follow(wait_for_log(terminal, 0, "key rotate"), "rotate")
    terminal.stop()
    doctor = terminal.argv("doctor", "--id=node0", "--master_key_file=old.key")
    output = terminal.run([*doctor, "--only=tokens", "--only=backups", "--backups=."], exit_code=1)
    terminal.follow(output, "bootstrap")
    terminal.follow(output, "backup --out")
    with (terminal.path(0) / "store.db").open("r+b") as database:
        database.write(bytes(16))
    terminal.start(**flags)
    terminal.follow(terminal.wait_for(0, "--accept_data_loss"), "doctor")
    terminal.start(**flags)
    terminal.wait(lambda: terminal.request(0, "/get?key=k")[0] == 200)


@mistake("secure")
def overridden_policies_file(terminal):
    terminal.size = 1
    (terminal.directory / "policies.json").write_text('{"reader": []}')
    (terminal.directory / "rules.json").write_text("[]")
    (terminal.directory / "token").write_text("token-admin-123")
    terminal.start(policies_file="policies.json")
    terminal.wait_until_ready()
    connection = f"--url={terminal.addresses[0]}", "--token_file=token"
    terminal.run(terminal.argv("policy", "put", "reader", "rules.json", *connection))
    terminal.follow(wait_for_log(terminal, 0, "policy delete"), "policy delete")
    terminal.wait(lambda: not terminal.message(0))


@mistake("secure")
def rare_faults_with_real_tokens(terminal):
    """Build the messages with the node's own functions, because the faults are slow to cause."""
    terminal.size = 1
    token = terminal.run(terminal.argv("token", "bootstrap", "tokens.json", "--role", "admin"))
    terminal.env["SECURE_STORE_TOKEN"] = token.split()[0]
    terminal.start(tokens_file="tokens.json")
    terminal.wait_until_ready()
    url = f"--url={terminal.addresses[0]}"
    terminal.run(terminal.argv("approle", "put", "ci", "--role=user", url))
    terminal.run(terminal.argv("approle", "secret-id", "ci", "--out=ci.secret", url))
    terminal.run(terminal.argv("login", "--secret_id_file=ci.secret", "--out=ci.token", url))
    with chdir(terminal.directory), mock.patch.object(remedies, "launcher", terminal.argv()):
        config = parse(terminal.nodes[0].argv[2:], {})
        for owner in (None, "approle:ci"):
            terminal.follow(describe_remedy(owner, config.online_command), "token")
        terminal.follow(config.doctor_command(), "doctor")
        terminal.follow(config.offline_command("audit", "verify"), "audit")
        with pytest.raises(ConfigError) as refusal:
            parse(["--id=other", "--addr=0.0.0.0:8000", "--tokens_file=tokens.json"], {})
        terminal.follow(str(refusal.value), "key make")


@pytest.mark.parametrize(("service", "scenario"), CASES)
def test_remedy_works_as_printed(service, scenario, tmp_path):
    with Terminal(service, tmp_path) as terminal:
        scenario(terminal)
