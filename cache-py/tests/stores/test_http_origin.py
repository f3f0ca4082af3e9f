"""Tests of `OriginStore` with HTTP origins (external backing stores) that behave like real ones."""

import json
import shutil
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from hashlib import blake2b
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from mesi_cache.core.records import Record
from mesi_cache.core.stored_form import UNREADABLE, wrap_bytes
from mesi_cache.storage.origin.origin_address import is_same_origin
from mesi_cache.storage.origin.origin_file import OriginFile, OriginVersion
from mesi_cache.storage.origin.origin_store import OriginStore
from mesi_cache.storage.origin.origins import HttpOrigin
from mesi_cache.storage.store import SaveBatch

pytestmark = pytest.mark.full

VALUE = b'{"user":7,"admin":true,"score":1e2,"tags":{"b":1.50,"a":"\xc3\xa9"}}'


class WebOrigin:
    """An origin that parses each value and serializes it again, as a Flask view does."""

    def __init__(self) -> None:
        self.values: dict[str, bytes] = {}
        self.etag_format = ""  # The ETag that GET returns, with {} for the true one.
        self.write_status = 0
        self.location_format = ""  # Sent with `write_status`. {raw} or {decoded} is the path.
        self.concurrent_value: bytes | None = None  # Stored just before the next DELETE.

    async def handle(self, request: web.Request) -> web.Response:
        key = request.match_info["key"]
        if request.method in ("GET", "HEAD"):
            if key not in self.values:
                return web.Response(status=404)
            headers = {"ETag": self.etag_format.format(self._etag(key))} if self.etag_format else {}
            return web.Response(body=self.values[key], headers=headers)
        if self.write_status:
            location = self.location_format.format(raw=request.raw_path, decoded=request.path)
            return web.Response(status=self.write_status, headers={"Location": location})
        if request.method == "PUT":
            self.values[key] = json.dumps(await request.json(), sort_keys=True).encode()
            return web.Response(status=204)
        if self.concurrent_value is not None:
            self.values[key] = self.concurrent_value
        if request.headers.get("If-Match") not in (None, f'"{self._etag(key)}"'):
            return web.Response(status=412)
        del self.values[key]
        return web.Response(status=204)

    def _etag(self, key: str) -> str:
        return blake2b(self.values[key], digest_size=4).hexdigest()


@pytest.fixture
def origin() -> WebOrigin:
    return WebOrigin()


@pytest.fixture
def file(tmp_path: Path, request: pytest.FixtureRequest) -> OriginFile:
    """Open a new database, or the one in the archive that the test passes as a parameter."""
    if archive_name := getattr(request, "param", None):
        shutil.unpack_archive(Path(__file__).parents[1] / "fixtures" / archive_name, tmp_path)
    return OriginFile(tmp_path / "memory.db", "me", "origin")


@pytest.fixture
async def store(
    origin: WebOrigin, file: OriginFile, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[OriginStore]:
    monkeypatch.setattr("mesi_cache.storage.origin.origins.MAX_VALUE_BYTES", 5000)
    app = web.Application()
    app.router.add_route("*", "/{key}", origin.handle)
    async with TestServer(app) as server:
        with ThreadPoolExecutor(1) as reader, ThreadPoolExecutor(1) as writer:
            store = OriginStore(HttpOrigin(str(server.make_url("")), 1000), file, reader, writer)
            yield store
            await store.stop()
        store.close()


def in_ms(delay_ms: int) -> int:
    return int(time.time() * 1000) + delay_ms


async def save(store: OriginStore, delay_ms: int = 0, **records: Record) -> None:
    await store.save(SaveBatch(list(records.items()), [], [], in_ms(delay_ms)))


async def load(store: OriginStore, key: str) -> Record:
    (record,) = await store.load([key])
    assert isinstance(record, Record)
    return record


@pytest.mark.parametrize("etag_format", ["", '"{}"', 'W/"{}"', '"{}-gzip"'])
async def test_expired_value_is_deleted(
    store: OriginStore, origin: WebOrigin, etag_format: str
) -> None:
    origin.etag_format, expires_ms = etag_format, in_ms(3000)
    await save(store, k=Record(VALUE, 1, expires_ms))
    record = await load(store, "k")
    assert (record.version, record.expires_ms) == (1, expires_ms)
    await save(store, 3001, k=Record(None, 2, expires_ms))
    assert origin.values == {}
    assert await load(store, "k") == Record(None, 2)


async def test_expiry_spares_a_concurrent_foreign_write(
    store: OriginStore, origin: WebOrigin
) -> None:
    origin.etag_format, origin.concurrent_value = '"{}"', b'"theirs"'
    await save(store, k=Record(VALUE, 1, in_ms(3000)))
    await save(store, 3001, k=Record(None, 2, in_ms(3000)))
    assert await load(store, "k") == Record(b'"theirs"', 3)


async def test_digest_of_earlier_release_is_recognized(
    store: OriginStore, origin: WebOrigin, file: OriginFile
) -> None:
    origin.values["k"], expires_ms = VALUE, in_ms(3000)
    exact_digest = blake2b(VALUE, digest_size=16).digest()
    file.record_origin_versions([("k", OriginVersion(5, exact_digest, expires_ms))])
    assert await load(store, "k") == Record(VALUE, 5, expires_ms)


@pytest.mark.parametrize("status", [400, 401, 403, 404, 409, 423])
async def test_rejected_write_is_retried(
    store: OriginStore, origin: WebOrigin, status: int
) -> None:
    origin.write_status = status
    await save(store, k=Record(b"1", 1))
    assert await load(store, "k") == Record(b"1", 1)
    assert any(str(status) in warning for warning in store.warnings)
    origin.write_status = 0
    await save(store, 1500)
    assert (origin.values, store.warnings) == ({"k": b"1"}, [])
    origin.values["k"] = b"2"  # Another application's write is visible again.
    assert await load(store, "k") == Record(b"2", 2)


@pytest.mark.parametrize("key", [":1:session:0123456789abcdef", "a+session+b", "session"])
@pytest.mark.parametrize(
    ("status", "location"), [(405, ""), (308, "https://other{raw}/"), (302, "/?to={decoded}")]
)
async def test_failed_write_does_not_reveal_its_key(store, origin, caplog, key, status, location):
    caplog.set_level("WARNING")
    origin.write_status, origin.location_format = status, location
    await save(store, **{key: Record(b"1", 1)})
    for text in (caplog.text, str(store.warnings)):
        assert f"returned {status}" in text
        assert "session" not in text


async def test_any_content_loads_so_that_its_key_can_be_written(
    store: OriginStore, origin: WebOrigin
) -> None:
    large = b'"%s"' % (b"x" * 3000)  # Above the request limit, as a memoized result can be.
    origin.values = {"large": large, "huge": b"x" * 6000, "binary": b"\x80\x04"}
    assert [(await load(store, key)).value for key in origin.values] == [
        large,
        UNREADABLE,
        wrap_bytes(b"\x80\x04"),
    ]


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ("redis://db:6379/0", "redis://DB", True),
        ("db:6379/0", "redis://db/?prefix=mesi_cache:", True),
        ("http://db/base/", "http://db:80/base", True),
        ("redis://db/1", "redis://db", False),
        ("redis://db?prefix=a", "redis://db", False),
        ("redis://db", "redis://other", False),
        ("sqlite", "redis://sqlite", False),
        ("http://db:6379", "redis://db", False),
    ],
)
def test_spellings_of_one_origin(first: str, second: str, expected: bool) -> None:
    assert is_same_origin(first, second) is expected


@pytest.mark.parametrize("file", ["origin_digests.tar.xz"], indirect=True)
async def test_stored_digests_of_normalized_values_still_match(
    store: OriginStore, origin: WebOrigin
) -> None:
    """The fixture was written by commit c6b857ad, with `VALUE`, `"plain"` and `[1.0]`."""
    origin.values = {
        "object": json.dumps(json.loads(VALUE), sort_keys=True).encode(),
        "text": b'"plain"',
        "replaced": b"[2]",
    }
    records = [await load(store, key) for key in origin.values]
    assert [(record.version, record.expires_ms) for record in records] == [
        (5, 7_000_000_000_000),
        (6, 0),
        (8, 0),  # Another application has changed this value, which had version 7.
    ]
