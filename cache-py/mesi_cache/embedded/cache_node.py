"""`CacheNode`, a cache node that runs inside your own process.

This is the same node that `main.py` runs. It uses the program's event loop, and listens on its own
port for other members and HTTP clients. It does not install signal handlers, configure logging or
set an event loop policy. It has its own worker threads. Only redis-py uses the loop's default pool,
to look up a host name in `store`, so pass an IP address there if the program can fill that pool.

The node runs on the event loop that started it, and calls from other threads' loops are forwarded
there. A program that forks must start the node after the fork. In a child of a process with a
running node, calls raise `NotRunning`.
"""

import os
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from pathlib import Path
from threading import get_ident
from types import TracebackType
from typing import Any, Self

import msgspec

from mesi_cache.client.memoize import Memoizer, Shared
from mesi_cache.client.operations import found_or_raise
from mesi_cache.client.serializers import Serializer
from mesi_cache.client.validation import check_key
from mesi_cache.clock import seconds
from mesi_cache.config import Config, ConfigError, parse
from mesi_cache.core.cache.line import Line
from mesi_cache.core.cache.slots import Slots, next_use
from mesi_cache.core.counters import Counters
from mesi_cache.core.records import Operation, Outcome
from mesi_cache.core.step import Found
from mesi_cache.core.stored_form import MARKER_START
from mesi_cache.embedded.address_list import directory_name
from mesi_cache.embedded.lifecycle import EmbeddedMember
from mesi_cache.embedded.member_operations import MemberOperations
from mesi_cache.vendor.nodekit.client.runtime.async_only import AsyncOnly
from mesi_cache.vendor.nodekit.client.runtime.forking import check as check_fork
from mesi_cache.vendor.nodekit.formats import json_codec

HIT_SAMPLE_INTERVAL_MS = 10  # Timing every hit would double its cost.

# Everything that a hit needs, in one tuple for speed: the lines, their `touch` method, the
# counters, the configuration conflicts that stop the node from serving, the ID of the node's
# thread, and the JSON decoder.
type _HitPath = tuple[
    Slots | dict[str, Line],
    Callable[[str], None],
    Counters,
    dict[str, float],
    int,
    Callable[[bytes], Any],
]
# Used while the node is not serving. It has no lines, so every lookup misses.
_NO_HIT_PATH: _HitPath = ({}, lambda _: None, Counters(), {}, 0, json_codec.decode)


class CacheNode(MemberOperations, Memoizer, AsyncOnly):
    """A member of the cache cluster, running in this process.

    A hit is a dictionary lookup, and never returns a stale value. Keys are strings of up to 64 KiB
    without NUL. Values are bytes or anything that is JSON-serializable, unless the node has a
    serializer. Every read returns a new copy.

    Every method that accesses a key can raise `CacheUnavailable`, within 5 s, if the key's home
    does not respond. An invalid argument raises `InvalidArgument`.

    Processes that share a list of addresses each claim a free one, and share the work of serving
    the unclaimed ones. During a reload, such as gunicorn's SIGHUP, new workers and their requests
    wait for about two seconds.

    A process that serves an unclaimed address counts as two nodes: it has two votes, and holds both
    copies of some keys. If it stalls, for example in a long call into C code, some or all keys are
    unavailable to the other processes until it continues or exits. With three or four addresses,
    that affects all keys. A crash does not have this effect. A process that serves an unclaimed
    address logs a warning, and `GET /members` lists it under `warnings`.

    These processes must use the same `data_dir`. The default is relative to the working directory,
    so pass an absolute path if they start from different directories, as a cron job may. A node
    that is started with another directory does not serve outdated values, but it may lose its keys.

    Run all processes as the same user or as root. Root gives the files that it creates to the owner
    of the directory. A process that cannot open an address logs the file's name and tries the
    others. If its user has access to none of them, it raises an error that is both a `ConfigError`
    and a `CacheError`.

    If the list changes, the keys move to their new homes, provided that it keeps an address that is
    already a member. A list that keeps no member starts an empty cache. The manual's section
    "Change the list of addresses" shows how to replace all addresses.

    If the data directory is deleted, the node restarts within a few seconds. If only some files are
    deleted, it may refuse to restart. Calls then raise `CacheUnavailable`, whose message names the
    remedy. If the directory is moved, the node stops serving: put it back, and restart the program.
    The node maps SQLite's `-shm` file, so a full copy-on-write volume, such as btrfs, can kill the
    program with SIGBUS.

    Example:
        async with CacheNode(addr="127.0.0.1:9000", peers=["http://127.0.0.1:9001"]) as cache:
            await cache.set("city", "Balikpapan")
            await cache.get("city")
    """

    def __init__(
        self,
        addr: str | Sequence[str],
        peers: Iterable[str] = (),
        *,
        id: str | None = None,
        data_dir: str | Path | None = None,
        serializer: Serializer | None = None,
        miss_on_outage: bool = False,
        **flags: object,
    ) -> None:
        """Configure the node. It does not run until it is started.

        Args:
            addr: The `host:port` to listen on. For a program with several worker processes, pass
                the same list of addresses in every worker. Each worker claims the first free
                address and uses the others as peers.
            peers: The URLs of the other members.
            id: The node's ID. The default is derived from the address.
            data_dir: The data directory. The default is `data/<id>`. With a list of addresses, each
                address gets its own subdirectory.
            serializer: An object with `dumps` and `loads` that encodes values and memoized results,
                such as a `PickleSerializer`. The default is JSON.
            miss_on_outage: Whether reads treat an unavailable key as absent, instead of raising
                `CacheUnavailable`. Writes always raise.
            **flags: Any flag of `main.py`, such as `capacity=10_000` or `insecure=True`.

        Raises:
            ConfigError: The configuration is invalid. `start` can raise this too.
        """
        addrs = [addr] if isinstance(addr, str) else list(addr)
        peer_urls = [peers] if isinstance(peers, str) else list(peers)
        urls = [f"{'https' if flags.get('tls_cert') else 'http'}://{address}" for address in addrs]
        if not addrs:
            raise ConfigError("addr: expected at least one address")
        if data_dir == "" or not all(map(str.strip, peer_urls)):
            raise ConfigError("data_dir and peers cannot be empty strings: omit them instead")
        if len(addrs) > 1 and id is not None:
            raise ConfigError("id cannot be used with several addresses: omit it")

        def config_for(address: str) -> Config:
            node_id = id or directory_name(address)
            return parse(
                _to_argv(
                    {
                        "addr": address,
                        "peers": ",".join(dict.fromkeys((*urls, *peer_urls))),
                        "id": node_id,
                        "data_dir": _choose_directory(data_dir, node_id, is_list=is_list),
                        **flags,
                    }
                )
            )

        is_list = not isinstance(addr, str)
        slots = [config_for(address) for address in addrs]
        member = EmbeddedMember(slots, config_for if is_list else None, self._update_hit_path)
        super().__init__(member, serializer, miss_on_outage=miss_on_outage)
        self.memoized = Shared()
        self._memoize_cache = self
        self._hit_path: _HitPath = _NO_HIT_PATH
        self._next_sample_ms = 0.0

    # --- Lifecycle ---

    async def start(self) -> Self:
        """Bind the port, open the data directory and start serving.

        Entering the node with `async with` calls this method.

        Returns:
            The node itself.

        Raises:
            ConfigError: The port or the data directory is unavailable, or the list of addresses
                has changed in a way that would abandon the stored keys. That is the case if it
                mixes two clusters, keeps only an address that never finished joining, or changes
                before all of the first addresses have connected. The message names the remedy.
        """
        await self._member.start()
        return self

    async def stop(self) -> None:
        """Evict all lines, save logged writes and release the port, within 5 s."""
        await self._member.stop()

    def _update_hit_path(self) -> None:
        """Refresh the fast path after the node has started, stopped or halted."""
        node, host = self._member.node, self._member.host
        if node is None or host is None or self._member.halted:
            self._hit_path = _NO_HIT_PATH
            return
        cache, counts = node.machine.cache, node.machine.counts
        self._hit_path = (
            cache.lines,
            cache.lines.touch,
            counts,
            node.conflicts,
            host.thread,
            json_codec.decode,
        )

    async def __aenter__(self) -> Self:
        return await self.start()

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        tb: TracebackType | None,
    ) -> None:
        await self.stop()

    async def cleanup_ctx(self, app: object) -> AsyncIterator[None]:
        """Run the node for the lifetime of an aiohttp application.

        Register it with `app.cleanup_ctx.append(cache.cleanup_ctx)`.
        """
        async with self:
            yield

    @property
    def url(self) -> str:
        """The URL of this node's HTTP API."""
        return self._member.config.url

    def home(self, key: str) -> str:
        """Return the member name (a URL) of the key's home, or "" if the node is not running."""
        node = self._member.node
        return "" if node is None else node.machine.placement.home(check_key(key))

    def status(self) -> dict[str, object]:
        """Return the same data as `GET /status`."""
        return self._member.require_node().status()

    def metrics(self) -> dict[str, object]:
        """Return the same data as `GET /metrics`."""
        return self._member.require_node().metrics_json()

    # --- Operations ---

    async def get(self, key: str, default: Any = None) -> Any:
        """Read a value.

        Args:
            key: The key to read.
            default: The value to return if the key is absent.

        Returns:
            The decoded value, or `default`.
        """
        # This is `NodeDriver.lookup`, inlined for speed.
        check_fork()
        lines, touch, counts, conflicts, thread, fast_decode = self._hit_path
        line = lines.get(key)
        if line is not None and get_ident() == thread:
            now_ms = seconds() * 1000
            if (
                now_ms < line.ttl_deadline_ms
                and (now_ms < line.until_ms or now_ms < line.session.until_ms)
                and not conflicts
            ):
                touch(key)
                line.last_used = next_use()
                counts.reads += 1
                counts.hits += 1
                if now_ms > self._next_sample_ms:
                    self._next_sample_ms = now_ms + HIT_SAMPLE_INTERVAL_MS
                    self._member.require_node().record_hit_latency(now_ms)
                text: bytes = line.record.value  # type: ignore[assignment]  # never None
                if text.startswith(MARKER_START):
                    return self._codec.decode(key, text)
                try:
                    return fast_decode(text)
                except msgspec.ValidationError:  # The value has a huge number.
                    return self._codec.decode(key, text)
        return await super().get(key, default)

    async def read(self, key: str) -> Found | None:
        """Read a value without decoding it.

        Args:
            key: The key to read.

        Returns:
            The JSON text with its metadata, or None if the key is absent.
        """
        return found_or_raise(await self._read(check_key(key)), key)

    def held(self, key: str) -> Found | None:
        """Return the result of `read` if it is a local hit, or else None, without waiting."""
        check_fork()
        node = self._member.node
        if node is None or get_ident() != self._hit_path[4]:  # Not on the node's thread.
            return None
        return node.lookup(key)

    async def change(self, key: str, operation: Operation) -> Outcome:
        """Apply a low-level operation from `core.records`, and return its outcome."""
        return await self._apply(key, operation)

    async def changed(self, key: str, within_s: float) -> None:
        """Wait until this node's line for `key` changes state, for at most `within_s` seconds."""
        if not self._member.is_current():
            return await self._member.call(self.changed, key, within_s)
        return await self._member.require_node().wait_for_change(key, within_s)


def _to_argv(flags: Mapping[str, object]) -> list[str]:
    """Convert keyword arguments to command-line flags. Omit those that are None or False."""
    argv: list[str] = []
    for name, value in flags.items():
        if isinstance(value, list | tuple):  # A repeatable flag, such as `dial`.
            argv += [f"--{name}={item}" for item in value]
        elif value is True:
            argv.append(f"--{name}")
        elif value is not None and value is not False:
            argv.append(f"--{name}={value}")
    return argv


def _choose_directory(data_dir: str | Path | None, node_id: str, *, is_list: bool) -> Path | None:
    """Return the data directory for one address, or None for the default."""
    if data_dir is None:
        return None
    # Earlier releases accepted `data_dir` with a list of one address, and used it directly.
    # Unlike `Path.exists`, this does not raise if access is denied. `start` reports that.
    has_own_data = os.path.exists(Path(data_dir) / "identity.json")
    return Path(data_dir) / node_id if is_list and not has_own_data else Path(data_dir)
