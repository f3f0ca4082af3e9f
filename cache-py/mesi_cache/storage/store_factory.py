"""The choice of the backing store from `--store`."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from mesi_cache.config import Config, split_tls_files
from mesi_cache.storage.database.file_store import SqliteStore
from mesi_cache.storage.database.sqlite_file import SqliteFile
from mesi_cache.storage.origin.origin_address import namespace
from mesi_cache.storage.origin.origin_file import OriginFile
from mesi_cache.storage.origin.origin_store import OriginStore
from mesi_cache.storage.origin.origins import HttpOrigin
from mesi_cache.storage.origin.redis_origin import RedisOrigin
from mesi_cache.storage.store import MemoryStore, TimeSource

type Store = MemoryStore | SqliteStore | OriginStore
"""A backing store. All three have the methods of `MemoryStore`, which run on the event loop.

Calls to `save` never overlap. If one raises `StoreUnavailableError`, the caller must retry its
batch.
"""


def database_path(config: Config) -> Path | None:
    """Return the node's SQLite file, or None with `--store=memory`."""
    if config.store == "memory":
        return None
    default = config.data_dir / "memory.db"
    return default if config.has_origin else Path(config.store.removeprefix("sqlite:") or default)


def store_kind(config: Config) -> str:
    """Return the kind of `--store`. Members of different kinds cannot exchange their keys."""
    scheme = config.store.partition(":")[0] or "sqlite"
    return {"rediss": "redis", "https": "http"}.get(scheme, scheme)


def describe_store(config: Config) -> str:
    """Return the parts of `--store` that a joining node must share with the members.

    The host and the port are omitted, because nodes can reach one server at different addresses.
    """
    kind = store_kind(config)
    return f"{kind} ({namespace(config.store)})" if config.has_origin else kind


def open_store(
    config: Config,
    me: str,
    reader: ThreadPoolExecutor,
    writer: ThreadPoolExecutor,
    cluster_ms: TimeSource,
    on_commit: Callable[[int], None],
) -> Store:
    """Open the backing store of member `me`."""
    path = database_path(config)
    if path is None:
        return MemoryStore(cluster_ms)
    if not config.has_origin:
        return SqliteStore(
            SqliteFile(path, me, "sqlite", cluster_ms=cluster_ms, on_commit=on_commit),
            reader,
            writer,
        )
    origin_class = HttpOrigin if config.has_http_origin else RedisOrigin
    url, tls_files = split_tls_files(config.store)
    name = url.rpartition("@")[2]  # Strip any password.
    return OriginStore(
        origin_class(url, config.max_body_bytes, tls_files),
        OriginFile(
            path,
            me,
            name,
            store_moved=config.store_moved,
            cluster_ms=cluster_ms,
            on_commit=on_commit,
        ),
        reader,
        writer,
        owner=me,
        keeps_copies=config.fsync == "always" and origin_class is RedisOrigin,
    )
