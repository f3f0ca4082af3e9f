"""Compatibility with data directories that earlier releases wrote.

`fixtures/first_format.tar.xz` was created with the first release (commit fe99f0f). Three nodes,
nodeA to nodeC on ports 21300 to 21302, received values, TTLs, deletes and idempotent writes, and
were stopped so that everything reached the store. They were restarted with `--flush_ms=600000`,
received more writes that stayed in the logs, and were killed. nodeO on port 21303 did the same
alone, with an HTTP origin as its store. `told.json` records the clients' results, as [version,
value, has TTL] for each key under `keys` (`far` for nodeO), and as [idempotency key, path, body,
status, response] for each idempotent write under `names`.

`second_format.tar.xz` (commit 3590e58) adds member lists and a write that the origin rejected.
Before the nodes stopped, nodeD joined on port 21304, nodeB left, and the origin rejected the key
`refused`.

`third_format.tar.xz` (commit 9e7351b) contains the only file whose format changed: a node's
database with rollback markers. `snapshot.json` is the origin's content before the last two writes.

`checksums.tar.xz` is the first format with row checksums, `progress.bin` and mirrored JSON files.
nodeA to nodeC had backups. `k0` to `k19` were set to 1 and saved. `k0` to `k9` were then set to 2,
and the nodes were killed. `checksum_total.tar.xz` has the same history, and its databases also
store the sum of their checksums. In `near_copies.tar.xz`, a client also held copies of all keys.
`lifecycle.tar.xz` adds `directory.json`, the database's ID and the time of the latest write.
In `value_table.tar.xz`, release 0.8.0 saved the first values, and the next start converted their
table to one with row IDs.
"""

import asyncio
import json
import shutil
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from cache_support.fake_origin import FakeOrigin
from mesi_cache import config
from mesi_cache.api.schemas import decode_cas, decode_incr
from mesi_cache.config import Config
from mesi_cache.core.placement import Placement
from mesi_cache.core.records import IdempotencyKey, Record
from mesi_cache.core.sequence import first_sequence
from mesi_cache.node.lifecycle.resources import identity
from mesi_cache.storage import store_factory
from mesi_cache.storage.directory.data_dir import LockedDirectory
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.origin.origin_file import OriginFile
from mesi_cache.storage.origin.origin_store import OriginStore
from mesi_cache.storage.store import LoadResult

FIXTURES = Path(__file__).parents[1] / "fixtures"
URLS = [f"http://127.0.0.1:{port}" for port in (21300, 21301, 21302)]
PEERS_FLAG = f"--peers={','.join(URLS)}"
CLAIM_PREFIX = "\x00once\x00"


@pytest.fixture(params=["first_format", "second_format"])
def fixture_dir(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    shutil.unpack_archive(FIXTURES / f"{request.param}.tar.xz", tmp_path)
    return tmp_path


def _expected(fixture_dir: Path) -> dict[str, Any]:
    expected: dict[str, Any] = json.loads((fixture_dir / "told.json").read_text("utf-8"))
    return expected


def _config(fixture_dir: Path, node: str, url: str, *flags: str) -> Config:
    base_flags = [
        f"--id={node}",
        f"--addr={url.removeprefix('http://')}",
        f"--data_dir={fixture_dir / node}",
    ]
    return config.parse([*base_flags, *flags], {})


def _cluster_configs(fixture_dir: Path) -> list[Config]:
    """Return the configurations of the nodes that were members when the fixture was created."""
    nodes = [
        _config(fixture_dir, "nodeA", URLS[0], PEERS_FLAG),
        _config(fixture_dir, "nodeC", URLS[2], PEERS_FLAG),
    ]
    if (fixture_dir / "nodeD").exists():
        join = f"--join={URLS[0]}"
        return [*nodes, _config(fixture_dir, "nodeD", "http://127.0.0.1:21304", join)]
    return [*nodes, _config(fixture_dir, "nodeB", URLS[1], PEERS_FLAG)]


def _members(settings: Config) -> tuple[str, Placement]:
    """Return the node's member name and the cluster's placement."""
    path = settings.data_dir / "members.json"
    if not path.exists():
        return settings.url, Placement(URLS)
    state = json.loads(path.read_text("utf-8"))
    return state["me"], Placement(sorted(state["joined_at"]))


async def _load_records(
    settings: Config, keys: Sequence[str]
) -> tuple[MainMemory, dict[str, LoadResult]]:
    """Start main memory with `settings`, and load `keys`."""
    directory = LockedDirectory(settings.data_dir, identity(settings))
    memory = MainMemory.open(settings)
    records_by_key: dict[str, LoadResult] = {}
    arrived = asyncio.Event()

    def loaded(records: Sequence[tuple[str, LoadResult]]) -> None:
        records_by_key.update(records)
        arrived.set()

    memory.start(
        SimpleNamespace(
            applied_rows=list,
            may_save=lambda: True,
            may_collect=lambda: True,
            on_committed=lambda: None,
            on_loaded=loaded,
            halt=lambda: pytest.fail("main memory has failed"),
        )
    )
    records_by_key.update(memory.loader.load(keys))
    async with asyncio.timeout(20):
        while len(records_by_key) < len(keys):
            arrived.clear()
            await arrived.wait()
    await memory.stop()
    memory.close()
    directory.close()
    return memory, records_by_key


def _assert_record(record: LoadResult, version: int, value: object, *, has_ttl: bool) -> None:
    assert isinstance(record, Record)
    assert record.version == version
    assert (None if record.value is None else json.loads(record.value)) == value
    assert bool(record.expires_ms) == has_ttl


def _fingerprint(name: str, path: str, body: dict[str, object]) -> str:
    """Return the fingerprint that the current code computes for a request."""
    decode = {"/incr": decode_incr, "/cas": decode_cas}[path]
    key, operation = decode(json.dumps(body).encode())
    return IdempotencyKey.for_operation(name, key, operation).fingerprint


async def test_cluster_data_is_recovered(fixture_dir: Path) -> None:
    expected = _expected(fixture_dir)
    claim_keys = {CLAIM_PREFIX + name for name, *_ in expected["names"]}
    checked_count, outcomes = 0, {}
    for settings in _cluster_configs(fixture_dir):
        me, placement = _members(settings)
        own_keys = [key for key in (*expected["keys"], *claim_keys) if placement.home(key) == me]
        memory, records_by_key = await _load_records(settings, own_keys)
        # New sequence numbers must exceed all those that the old release issued.
        assert first_sequence(memory.epoch_file.epoch) > 3 << 40
        assert memory.epoch_file.lease_wait_ms == 2000
        outcomes |= {
            name: (fingerprint, outcome)
            for name, fingerprint, _, outcome in memory.restored.idempotency_rows
        }
        for key in own_keys:
            checked_count += 1
            if key in claim_keys:  # This internal record reserves an idempotency key.
                record = records_by_key[key]
                assert isinstance(record, Record)
                assert record.version == 1
                continue
            version, value, has_ttl = expected["keys"][key]
            _assert_record(records_by_key[key], version, value, has_ttl=has_ttl)
    assert checked_count == len(expected["keys"]) + len(claim_keys)
    for name, path, body, status, response in expected["names"]:
        fingerprint, outcome = outcomes[name]
        assert fingerprint == _fingerprint(name, path, body)  # Otherwise a retry would get a 422.
        assert outcome.status == ("done" if status == 200 else "mismatch")
        assert outcome.version == response["version"]


async def test_origin_metadata_is_recovered(
    fixture_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = _expected(fixture_dir)
    origin = FakeOrigin({key: value.encode() for key, value in expected["origin"].items()})
    monkeypatch.setattr(store_factory, "HttpOrigin", lambda *_: origin)
    store = "--store=http://127.0.0.1:21390/base"
    settings = _config(fixture_dir, "nodeO", "http://127.0.0.1:21303", store)
    _, records_by_key = await _load_records(settings, list(expected["far"]))
    for key, (version, value, has_ttl) in expected["far"].items():
        _assert_record(records_by_key[key], version, value, has_ttl=has_ttl)
    assert origin.values["stored"] == b'"in the log"'


@pytest.mark.parametrize("keeps_copies", [True, False])
async def test_stored_markers_detect_origin_rollback(tmp_path: Path, keeps_copies: bool) -> None:
    shutil.unpack_archive(FIXTURES / "third_format.tar.xz", tmp_path)
    snapshot = json.loads((tmp_path / "snapshot.json").read_text("utf-8"))
    origin = FakeOrigin({key: value.encode() for key, value in snapshot["values"].items()})
    origin.marker = snapshot["mark"]
    file = OriginFile(tmp_path / "memory.db", "me", "fake")
    with ThreadPoolExecutor(1) as reader, ThreadPoolExecutor(1) as writer:
        store = OriginStore(origin, file, reader, writer, keeps_copies=keeps_copies)
        records_by_key = await store.load(["k", "gone", "same"])
    store.close()
    assert records_by_key == [Record(b"2.50", 2), Record(None, 2), Record(b"1", 1)]


@pytest.mark.parametrize(
    "name", ["checksums", "checksum_total", "near_copies", "lifecycle", "value_table"]
)
async def test_directories_with_checksums_open_without_a_repair(tmp_path: Path, name: str) -> None:
    shutil.unpack_archive(FIXTURES / f"{name}.tar.xz", tmp_path)
    expected = {f"k{n}": Record(b"2", 2) if n < 10 else Record(b"1", 1) for n in range(20)}
    for node in ("nodeA", "nodeB", "nodeC"):
        url, placement = _members(_config(tmp_path, node, URLS[0]))
        keys = [key for key in expected if url in placement.ranking(key)[:2]]
        memory, records = await _load_records(_config(tmp_path, node, url), keys)
        assert records == {key: expected[key] for key in keys}
        assert not memory.repairs
        assert bool(memory.last_write_us) == (name in ("lifecycle", "value_table"))
        assert memory.epoch_file.has_lent == (name == "near_copies")
        assert memory.replication_file.state.views.loss is None
