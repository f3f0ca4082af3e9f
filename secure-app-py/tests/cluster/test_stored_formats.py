"""Tests that data written by earlier releases can still be read.

`fixtures/make.py` describes the archives and creates them.
"""

import json
import shutil
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from secure_store.core.keyspace.changes import KeySettings, decode_changes
from secure_store.core.keyspace.idempotency import ScopeHasher
from secure_store.core.replication.effects import Repair
from secure_store.node.logins.approle_entries import AppRoleSettings
from secure_store.node.logins.jwt_entries import Mount
from secure_store.storage.data_dir import is_copy
from secure_store.storage.database.database import Database
from secure_store.storage.integrity.commit_marker import read_marker
from secure_store.storage.keyring import open_keyring
from secure_store.storage.legacy.response_cleanup import ResponseCleanup
from secure_store.storage.view import StoreView
from secure_store.vendor.nodekit.peers.clock_file import load_clock_record
from secure_store.vendor.nodekit.system.files import write_durably
from store_support.cluster import http_get, http_request, make_pair, run_command
from store_support.simulated_pair import SimulatedPair, simulated

pytestmark = pytest.mark.cluster
FIXTURES = Path(__file__).parents[1] / "fixtures"


def unpack(name: str, directory: Path) -> None:
    shutil.unpack_archive(FIXTURES / name, directory)


async def test_pair_runs_on_first_format(tmp_path: Path) -> None:
    unpack("first.tar.xz", tmp_path)
    for name in ("nodeA", "nodeB"):
        assert run_command(tmp_path, "audit", "verify", "--id", name).returncode == 0
    token = (tmp_path / "token.txt").read_text()
    async with make_pair(tmp_path) as cluster:
        for index in (0, 1):
            async with cluster.client(index) as admin:

                async def read(path: str, admin=admin):
                    return (await http_get(admin, path)).json

                retained = (await read("/history?key=history"))["versions"]
                assert [item["version"] for item in retained] == list(range(6, 26))
                for version in (6, 25):
                    old_version = await read(f"/get?key=history&version={version}")
                    assert old_version["value"] == {"n": version - 1, "text": "é"}
                assert (await read("/get?key=ttl/long"))["value"] == "there"
                assert (await read("/get?key=ttl/short")) == {"error": "Key not found"}
                assert (await read("/get?key=deleted")) == {"error": "Key not found"}
                numbered_keys = [f"a/{n}" for n in range(10)]
                assert (await read("/list"))["keys"] == [*numbered_keys, "history", "ttl/long"]
                tokens = {item["name"]: item for item in (await read("/tokens"))["tokens"]}
                assert set(tokens) == {"kept", "limited"}
                assert tokens["limited"]["uses_left"] == 7
                rules = (await read("/policies/reader"))["rules"]
                assert [rule["pattern"] for rule in rules] == ["a/*", "a/no"]
            async with cluster.client(
                index, headers={"Authorization": f"Bearer {token}"}
            ) as reader:
                assert (await http_get(reader, "/get?key=a/7")).json["value"] == 7
                assert (await http_get(reader, "/get?key=history")).status == 403
        async with cluster.client(0) as admin:
            undeleted = await http_request(admin, "POST", "/undelete", {"key": "deleted"})
            assert undeleted.status == 200
            assert (await http_get(admin, "/get?key=deleted")).json["value"] == [1, 2.5, None]
            assert (await http_get(admin, "/status")).json["data_keys"] == [2]
        assert await cluster.terminate_all() == [0, 0]
    for name, peer_name in (("nodeA", "nodeB"), ("nodeB", "nodeA")):
        anchors = f"data/{peer_name}/audit/anchors-{name}.jsonl"
        verified = run_command(tmp_path, "audit", "verify", "--id", name, "--anchors", anchors)
        assert verified.returncode == 0, verified.stdout
        assert run_command(tmp_path, "doctor", "--id", name).stdout == "ok\n"


def test_archived_audit_log_and_long_numbers_are_readable(tmp_path: Path) -> None:
    unpack("second.tar.xz", tmp_path)
    current_log_result = run_command(tmp_path, "audit", "verify", "--id=nodeA")
    archived_log_result = run_command(
        tmp_path, "audit", "verify", "--id=nodeA", "--audit_file=away/audit.log"
    )
    assert (current_log_result.returncode, archived_log_result.returncode) == (0, 0), (
        current_log_result.stdout + archived_log_result.stdout
    )
    assert run_command(tmp_path, "doctor", "--id=nodeA").stdout == "ok\n"
    directory = tmp_path / "data" / "nodeA"
    keyring = open_keyring(directory / "keyring.json", directory / "master.key", finish=False)
    with closing(Database(directory / "store.db", keyring)) as database:
        actual = StoreView(database, None).read("numbers", None, 0)
        assert actual == (1, b"[12345678901234567.89,18446744073709551615,-0]")


def test_key_settings_are_readable(tmp_path: Path) -> None:
    unpack("third.tar.xz", tmp_path)
    assert run_command(tmp_path, "doctor", "--id=nodeA").stdout == "ok\n"
    directory = tmp_path / "data" / "nodeA"
    keyring = open_keyring(directory / "keyring.json", directory / "master.key", finish=False)
    with closing(Database(directory / "store.db", keyring)) as database:
        written_state, empty_state = database.key_state("written"), database.key_state("empty")
        assert written_state is not None
        assert empty_state is not None
        assert [version.number for version in written_state.versions] == [2, 3]
        assert empty_state.current(0) == 0
        for state in (written_state, empty_state):
            assert state.settings == KeySettings(2, must_expect=True, notes={"owner": "ops"})
        assert database.agreed_ms(0) > 0


@pytest.mark.full
async def test_approles_and_large_values_are_readable_and_reach_a_new_replica(
    tmp_path: Path,
) -> None:
    unpack("fourth.tar.xz", tmp_path)
    assert run_command(tmp_path, "audit", "verify", "--id=nodeA").returncode == 0
    login = json.loads((tmp_path / "login.json").read_text())
    headers = {"Authorization": "Bearer " + (tmp_path / "token.txt").read_text()}
    async with make_pair(tmp_path) as cluster:
        async with cluster.client(1, headers=headers) as replica:
            state = (await http_get(replica, "/get?key=terraform/big")).json["value"]
            assert (len(state["data"]), set(state["data"])) == (2 << 20, {"x"})
            capabilities = await http_get(replica, "/capabilities?key=terraform/big")
            assert capabilities.json["verbs"] == ["read", "delete"]
        async with cluster.client(0, headers=headers) as primary:
            assert (await http_request(primary, "POST", "/tokens/self/renew")).status == 200
            for status in (200, 401):  # The secret ID had one use left.
                assert (await http_request(primary, "POST", "/login", login)).status == status


@pytest.mark.full
async def test_mount_table_is_readable(tmp_path: Path) -> None:
    unpack("fifth.tar.xz", tmp_path)
    async with make_pair(tmp_path) as cluster, cluster.client(1) as replica:
        mounts = (await http_get(replica, "/v1/sys/mounts")).json["data"]
        assert mounts["team/data/prod/"]["description"] == "Production"
        secret = (await http_get(replica, "/v1/team/data/prod/data/db")).json["data"]
        assert secret["data"] == {"password": "x"}


@pytest.mark.full
async def test_clock_and_approle_with_a_static_creator_are_readable(tmp_path: Path) -> None:
    unpack("sixth.tar.xz", tmp_path)
    assert load_clock_record(tmp_path / "data" / "nodeA") is not None
    (lead,) = json.loads((tmp_path / "tokens.json").read_text())
    ops = {"name": "ops", "token": "ops-0123456789abcdefghijklmn", "roles": ["admin"]}
    tokens = [ops, {**lead, "roles": ["user"]}]
    write_durably(tmp_path / "tokens.json", json.dumps(tokens).encode(), is_secret=True)
    headers = {"Authorization": f"Bearer {ops['token']}"}
    cluster = make_pair(tmp_path, "--tokens_file=tokens.json", headers=headers)
    async with cluster, cluster.client(0) as admin:
        settings = (await http_get(admin, "/v1/auth/approle/role/web")).json["data"]
        assert (settings["token_type"], settings["token_no_default_policy"]) == ("service", True)
        login = json.loads((tmp_path / "login.json").read_text())
        token = (await http_request(admin, "POST", "/login", login)).json["token"]
        async with cluster.client(0, {"Authorization": f"Bearer {token}"}) as client:
            assert (await http_get(client, "/capabilities?key=k")).json["verbs"] == ["read", "list"]


@pytest.mark.full
async def test_child_of_a_static_token_that_was_removed_earlier_has_ended(tmp_path: Path) -> None:
    unpack("seventh.tar.xz", tmp_path)
    (ops,) = json.loads((tmp_path / "tokens.json").read_text())
    headers = {"Authorization": f"Bearer {ops['token']}"}
    child = {"Authorization": "Bearer " + (tmp_path / "token.txt").read_text()}
    cluster = make_pair(tmp_path, "--tokens_file=tokens.json", headers=headers)
    async with cluster, cluster.client(1, child) as client, cluster.client(1) as admin:
        assert (await http_get(client, "/whoami")).status == 401
        assert [row["ended"] for row in (await http_get(admin, "/tokens")).json["tokens"]] == [True]


@pytest.mark.full
async def test_static_ids_are_readable(tmp_path: Path) -> None:
    unpack("static_ids.tar.xz", tmp_path)
    (ops,) = json.loads((tmp_path / "tokens.json").read_text())
    headers = {"Authorization": f"Bearer {ops['token']}"}
    child = {"Authorization": "Bearer " + (tmp_path / "token.txt").read_text()}
    cluster = make_pair(tmp_path, "--tokens_file=tokens.json", headers=headers)
    async with cluster, cluster.client(0, child) as client:
        assert (await http_get(client, "/whoami")).status == 200
        login = json.loads((tmp_path / "login.json").read_text())
        assert (await http_request(client, "POST", "/login", login)).status == 200


@pytest.mark.full
async def test_commit_markers_and_an_unfinished_repair_are_readable(tmp_path: Path) -> None:
    unpack("eighth.tar.xz", tmp_path)
    primary, replica = (read_marker(tmp_path / "data" / name) for name in ("nodeA", "nodeB"))
    assert primary is not None
    assert replica is not None
    assert (primary.progress.last_seq, primary.is_replicated) == (2, True)
    assert replica.state.repair == Repair("damaged-1", resigned_epoch=0)
    async with make_pair(tmp_path) as cluster, cluster.client(1) as client:
        assert (await http_get(client, "/get?key=k")).json["value"] == "kept"


def test_origin_files_from_another_file_system_count_as_a_copy() -> None:
    assert is_copy(FIXTURES / "origin")


def test_response_under_a_grouped_scope_hash_is_found(tmp_path: Path) -> None:
    unpack("ninth.tar.xz", tmp_path)
    directory = tmp_path / "data" / "nodeA"
    keyring = open_keyring(directory / "keyring.json", directory / "master.key", finish=False)
    with closing(Database(directory / "store.db", keyring)) as database:
        view = StoreView(database, None)
        assert view.token_key is not None
        hashes = ScopeHasher(view.token_key).hash("demo:admin", "20261229-order-1")
        response = view.head_cached_response(hashes.grouped)
        assert response is not None
        assert view.legacy_responses_until_ms >= response.expires_ms


def test_session_and_response_without_value_are_found(tmp_path: Path) -> None:
    unpack("tenth.tar.xz", tmp_path)
    directory = tmp_path / "data" / "nodeA"
    keyring = open_keyring(directory / "keyring.json", directory / "master.key", finish=False)
    with closing(Database(directory / "store.db", keyring)) as database:
        hasher = ScopeHasher(database.token_key())
        session_hash = hasher.hash_session("demo:admin", f"session:{1:024}")
        assert database.cached_response(session_hash).number == 2
        stripped = database.cached_response(hasher.hash("demo:admin", "order-1").plain)
        assert stripped.body == b'{"status":"ok","key":"k"}'
        assert ResponseCleanup(database).is_finished


def test_state_with_the_replicas_log_id_is_readable() -> None:
    marker = read_marker(FIXTURES / "witness" / "replica_log_id")
    assert marker is not None
    assert (marker.state.peer_id, len(marker.state.peer_log_id)) == ("b", 32)


def test_state_with_the_start_of_its_epoch_is_readable() -> None:
    start = read_marker(FIXTURES / "epoch_start").state.epoch_start
    assert (start.epoch, start.seq) == (1, 7)


def test_response_with_an_action_is_readable() -> None:
    (response,) = decode_changes((FIXTURES / "response_action.msgpack").read_bytes())
    assert response.action == "vault/patch"


@pytest.mark.full
@simulated(is_started=False)
async def test_jwt_mounts_roles_and_tokens_are_readable(pair: SimulatedPair) -> None:
    """In the simulation, the stored token never ages, and the stored URL leads to no server."""

    async def read_verbs(token: str) -> list[str] | None:
        reply = await pair.request(pair.b, "GET", "/capabilities?key=k", token=token)
        return reply.json.get("verbs")

    files = pair.a.files
    unpack("jwt_login.tar.xz", files)
    shutil.copytree(files / "stored", pair.a.directory, dirs_exist_ok=True)
    pair.remove_anchors(pair.a)  # The replica is new.
    logins = json.loads((files / "logins.json").read_text())
    tokens = [(files / "token.txt").read_text()]
    await pair.start()
    for body in logins["rejected"]:  # Each one violates another binding.
        reply = await pair.request(pair.a, "POST", "/login", body, token="")
        assert (reply.status, "claim" in reply.json["detail"]) == (401, True)
    for body in logins["accepted"]:  # A job, and then a pod.
        tokens.append((await pair.request(pair.a, "POST", "/login", body, token="")).json["token"])
    assert [await read_verbs(token) for token in tokens] == [["read", "list"]] * 3
    await pair.request(pair.a, "DELETE", "/v1/sys/auth/jwt")
    pair.write_tokens(pair.b, {"ops": "undefined"})  # This static token has written all entries.
    pair.b.send_sighup()
    assert [await read_verbs(token) for token in tokens] == [None, None, []]


def test_settings_that_are_only_read_back_are_readable() -> None:
    entries = json.loads((FIXTURES / "inert_settings.json").read_bytes())
    assert msgspec.convert(entries["approle_settings"], AppRoleSettings).names_default_policy
    mount = msgspec.convert(entries["mount"], Mount)
    assert mount.inert_settings == {"max_lease_ttl": 2764800, "listing_visibility": "unauth"}
