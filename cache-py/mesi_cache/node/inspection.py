"""The diagnostic routes of one node: `/lines`, `/directory`, `/metrics` and `/status`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from itertools import islice

import msgspec

from mesi_cache import __version__, metrics
from mesi_cache.clock import now_ms
from mesi_cache.config import Config
from mesi_cache.core.cache.slots import SORT_CHUNK_SIZE
from mesi_cache.core.cache.table import MESI_LETTER
from mesi_cache.core.directory.entry import DirectoryEntry
from mesi_cache.core.machine import Machine
from mesi_cache.core.records import Record
from mesi_cache.core.sequence import counter_of, epoch_of
from mesi_cache.core.step import Unavailable
from mesi_cache.metrics import Metrics
from mesi_cache.node.queries import Replies
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.store import StoreUnavailableError
from mesi_cache.transport.wire import AskEntry, TellEntry, Wire
from mesi_cache.vendor.nodekit.http.chunking import join_chunks

ASK_S = 2.0
MOST_ANSWERING = 1_000


class Inspection:
    """Read-only views of this node's state, and of directory entries at any home."""

    def __init__(
        self,
        config: Config,
        machine: Machine,
        memory: MainMemory,
        counters: Metrics,
        send: Callable[[str, Wire], None],
    ) -> None:
        self._config = config
        self._machine = machine
        self._memory = memory
        self._metrics = counters
        self._send = send
        self._replies = Replies[bytes]()
        self._answering: set[asyncio.Task[None]] = set()

    async def lines(self, most: int, after: int) -> bytes:
        """Return the body of `GET /lines`. Lines that are dropped meanwhile are omitted."""
        return await join_chunks(self._lines(most, after))

    def _lines(self, most: int, after: int) -> Iterator[bytes]:
        slots, end = self._machine.cache.lines, after + most
        rest = b',"next":%d' % end if len(slots) > end else b""
        few = min(end, len(slots)) <= SORT_CHUNK_SIZE
        ranked = list(islice(slots.in_order(), end)) if few else slots.ranked()
        yield b'{"lines":['
        place, comma = 0, b""
        for line in ranked:
            place += line is not None
            if place > end:
                break
            if line is None or place <= after or line.state not in MESI_LETTER:
                yield b""
                continue
            row = {
                "key": line.key,
                "state": MESI_LETTER[line.state],
                "version": line.record.version,
                "lease_left_ms": int(line.lease_left_ms(now_ms())),
            }
            yield comma + msgspec.json.encode(row)
            comma = b","
        yield b"]%b}" % rest

    def metrics_json(self) -> dict[str, object]:
        """Return the body of `GET /metrics`."""
        lines, owned = self._machine.cache.lines, self._machine.cache.owned
        states = {**owned, "S": len(lines) - sum(owned.values())}
        return metrics.as_json(
            self._metrics, self._machine.counts, len(lines), self._config.capacity, states
        ) | {"bytes": self._machine.cache.bytes}

    def status(self, connected: frozenset[str], *, ready: bool) -> dict[str, object]:
        """Return the body of `GET /status`."""
        kept = self._memory.members_file.state
        places = {**kept.places, kept.me: self._config.url}
        return {
            "id": self._config.node_id,
            "url": self._config.url,
            "members": sorted(places.get(name, name) for name in self._machine.placement.members),
            "list": self._machine.membership.members.version,
            "peers_connected": sorted(places.get(name, name) for name in connected),
            "epoch": self._machine.epoch,
            "lines": len(self._machine.cache.lines),
            "bytes": self._machine.cache.bytes,
            "capacity": self._config.capacity,
            "capacity_bytes": self._config.capacity_bytes,
            "keys_in_directory": len(self._machine.directory.entries),
            "lease_ms": self._config.lease_ms,
            "policy": self._config.policy,
            "write_policy": self._config.write_policy,
            "store_trouble": self._memory.outage_reason or None,
            "store_warnings": self._memory.warnings,
            "ready": ready,
            "version": __version__,
        }

    # --- Directory entries ---

    async def directory(self, key: str) -> dict[str, object] | Unavailable:
        """Return the directory entry of `key` from its home."""
        home = self._machine.placement.home(key)
        if home == self._machine.settings.me:
            return await self._entry(key)
        if why := self._machine.cache.unreachable_reason(home):
            return Unavailable(True, why)
        try:
            with self._replies.expect() as (number, reply):
                self._send(home, AskEntry(key, number))
                entry: dict[str, object] = msgspec.json.decode(await asyncio.wait_for(reply, ASK_S))
            if "unavailable" in entry:
                return Unavailable(True, str(entry["unavailable"]))
            return entry
        except TimeoutError:
            return Unavailable(True, f"The key's home {home} is not responding")

    def on_ask(self, source: str, ask: AskEntry) -> None:
        """Reply to a peer that has forwarded `GET /directory`."""
        if len(self._answering) < MOST_ANSWERING:
            task = asyncio.ensure_future(self._answer(source, ask))
            self._answering.add(task)
            task.add_done_callback(self._answering.discard)

    def on_tell(self, tell: TellEntry) -> None:
        """Deliver a home's reply to the waiting `directory` call."""
        self._replies.arrived(tell.request, tell.entry)

    async def _answer(self, source: str, ask: AskEntry) -> None:
        entry = await self._entry(ask.key)
        if isinstance(entry, Unavailable):
            entry = {"unavailable": entry.reason}
        self._send(source, TellEntry(ask.request, msgspec.json.encode(entry)))

    async def _entry(self, key: str) -> dict[str, object] | Unavailable:
        """Describe `key` from its directory entry, or from main memory if it is not loaded.

        A deleted or absent key has version 0, as it does for clients.
        """
        entry = self._machine.directory.entries.get(key)
        if entry is None or entry.state in ("N", "BUSY_LOAD"):
            record = await self._memory.peek(key)
            entry = self._machine.directory.entries.get(key) or entry  # Possibly loaded by now.
            if isinstance(record, StoreUnavailableError):
                return Unavailable(True, f"The store is unavailable: {record}")
        else:
            record = entry.record
        return _shown(key, self._name(self._machine.settings.me), entry, record, self._name)

    def _name(self, url: str) -> str:
        return self._machine.names.get(url, url)


def _shown(
    key: str,
    home: str,
    entry: DirectoryEntry | None,
    record: Record | None,
    name: Callable[[str], str],
) -> dict[str, object]:
    answer: dict[str, object] = {
        "key": key,
        "home": home,
        "state": "U",
        "owner": None,
        "sharers": [],
        "version": record.version if record is not None and record.value is not None else 0,
        "transaction": None,
    }
    if entry is None:
        return answer
    copies = {name(url): copy.state for url, copy in entry.copies.items()}
    answer["state"] = "U" if entry.state == "N" else str(entry.state)
    answer["owner"] = next((who for who, state in copies.items() if state != "S"), None)
    answer["sharers"] = [who for who, state in copies.items() if state == "S"]
    current = entry.current
    if current is not None:
        answer["transaction"] = {
            "by": name(current.source),
            "request": type(current.message).__name__,
            "epoch": epoch_of(entry.number),
            "number": counter_of(entry.number),
            "waits_for": [name(url) for url in entry.waits],
            "queued": len(entry.queue),
        }
    return answer
