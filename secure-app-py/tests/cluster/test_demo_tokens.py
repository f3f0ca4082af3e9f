"""Tests that the public demo tokens and their descendants never reach data with real tokens."""

import json
import shutil
from pathlib import Path

import pytest

from secure_store.vendor.nodekit.system.files import write_durably
from store_support.cluster import Pair, http_get, http_request, make_pair, run_command, set_value

pytestmark = [pytest.mark.cluster, pytest.mark.full]

FIXTURES = Path(__file__).parents[1] / "fixtures"
OPS = "ops-0123456789abcdefghijklmn"
TOKENS_FLAG = "--tokens_file=tokens.json"


def write_tokens(root: Path) -> None:
    entries = [{"name": "ops", "token": OPS, "roles": ["admin"]}]
    write_durably(root / "tokens.json", json.dumps(entries).encode(), is_secret=True)


def make_secured_pair(root: Path) -> Pair:
    write_tokens(root)
    return make_pair(root, TOKENS_FLAG, headers={"Authorization": f"Bearer {OPS}"})


async def expect_exit(pair: Pair, index: int, exit_code: int, message: str) -> None:
    pair.start(index)
    assert await pair.nodes[index].wait() == exit_code
    last_lines = "".join(pair.nodes[index].output().splitlines()[-3:])
    assert message in last_lines
    assert "--tokens_file" in last_lines


async def expect_refusals(root: Path, *indexes: int, flags: tuple[str, ...] = ()) -> None:
    pair = make_pair(root, *flags)
    pair.prepare()
    try:
        for index in indexes:
            await expect_exit(pair, index, 2, "has been served with real tokens")
    finally:
        pair.close()


async def expect_refusal_after_restore(root: Path) -> None:
    assert run_command(root, "backup", "--id=nodeA", "--out=backup").returncode == 0
    (root / "data").rename(root / "old")
    key_flag = "--master_key_file=old/nodeA/master.key"
    arguments = "--id=nodeA", "--from=backup", "--without_tokens", key_flag
    assert run_command(root, "restore", *arguments).returncode == 0
    await expect_refusals(root, 0, flags=(key_flag,))


async def test_tokens_file_ends_the_demo_tokens_and_their_descendants(tmp_path: Path) -> None:
    async with make_pair(tmp_path) as pair, pair.client(0) as admin:
        body = {"roles": ["admin"]}
        tokens = [(await http_request(admin, "POST", "/tokens", body)).json["token"]]
        await http_request(admin, "PUT", "/approles/web", body)
        issued = (await http_request(admin, "POST", "/approles/web/secret-ids", {})).json
        login = {name: issued[name] for name in ("role_id", "secret_id")}
        tokens.append((await http_request(admin, "POST", "/login", login)).json["token"])
    async with make_secured_pair(tmp_path) as pair, pair.client(0) as admin:
        for token in tokens:
            async with pair.client(0, {"Authorization": f"Bearer {token}"}) as client:
                assert (await http_get(client, "/list")).status == 401
        assert (await http_request(admin, "PUT", "/approles/web", body)).status == 200
        assert (await http_request(admin, "POST", "/login", login)).status == 401
    await expect_refusals(tmp_path, 0, 1)
    await expect_refusal_after_restore(tmp_path)


async def test_new_replica_without_a_tokens_file_halts_before_it_has_data(tmp_path: Path) -> None:
    async with make_secured_pair(tmp_path) as pair, pair.client(0) as admin:
        assert (await set_value(admin, "stripe/key", 1)).status == 200
        await pair.nodes[1].terminate()
        shutil.rmtree(tmp_path / "data/nodeB")
        pair.nodes[1].argv.remove(TOKENS_FLAG)
        await expect_exit(pair, 1, 1, "the other node has a tokens file")
    result = run_command(tmp_path, "backup", "--id=nodeB", "--out=backup", "--allow_stale")
    assert "record 0," in result.stdout


async def test_primary_without_a_tokens_file_halts_and_stays_marked(tmp_path: Path) -> None:
    write_tokens(tmp_path)
    async with make_pair(tmp_path) as pair:
        await pair.terminate_all()
        pair.nodes[1].argv.append(TOKENS_FLAG)
        pair.start(1)
        await expect_exit(pair, 0, 1, "the other node has a tokens file")
    await expect_refusals(tmp_path, 0)


# The first has a trace only in its log, the second in its tokens too, and the third has the mark.
@pytest.mark.parametrize("name", ["sixth", "seventh", "static_ids"])
async def test_stored_data_with_real_tokens_is_recognized(tmp_path: Path, name: str) -> None:
    shutil.unpack_archive(FIXTURES / f"{name}.tar.xz", tmp_path)
    await expect_refusals(tmp_path, 0)
    await expect_refusal_after_restore(tmp_path)
