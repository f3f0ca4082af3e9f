"""The diagnostic routes of one node: `/lines`, `/directory`, `/metrics` and `/status`."""

from collections.abc import Iterator
from itertools import islice

import msgspec

from mesi_cache.clock import now_ms
from mesi_cache.config import Config
from mesi_cache.core.cache.slots import SORT_CHUNK_SIZE
from mesi_cache.core.cache.table import MESI_LETTER
from mesi_cache.core.directory.entry import DirectoryEntry
from mesi_cache.core.machine import Machine
from mesi_cache.core.members import first_url
from mesi_cache.core.records import is_expired
from mesi_cache.core.sequence import counter_of, epoch_of
from mesi_cache.core.step import Unavailable
from mesi_cache.core.version import __version__
from mesi_cache.metrics import Metrics
from mesi_cache.node import backup_status
from mesi_cache.node.cluster_responses import CachedLine, DirectoryResponse, Status, Transaction
from mesi_cache.node.queries import Queries
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.store import StoreUnavailableError
from mesi_cache.transport.peers import Peers
from mesi_cache.transport.wire import EntryRequest, EntryResponse
from mesi_cache.vendor.nodekit.http.chunking import join_chunks
from mesi_cache.vendor.nodekit.lifecycle.facts import DirectoryStatus

REPLY_TIMEOUT_S = 2.0


class Diagnostics:
    """Read-only views of this node's state, and of directory entries at any home."""

    def __init__(
        self,
        config: Config,
        machine: Machine,
        memory: MainMemory,
        node_metrics: Metrics,
        queries: Queries,
    ) -> None:
        self._config = config
        self._machine = machine
        self._memory = memory
        self._metrics = node_metrics
        self._queries = queries
        queries.serve(EntryRequest, self._encode_entry)

    async def lines(self, limit: int, after: int) -> bytes:
        """Return the body of `GET /lines`. Lines that are dropped meanwhile are omitted."""
        return await join_chunks(self._encode_lines(limit, after))

    def _encode_lines(self, limit: int, after: int) -> Iterator[bytes]:
        """Yield the JSON for up to `limit` lines in pieces, after skipping the first `after` lines.

        An empty piece lets the caller return to the event loop during work that produces no output.
        """
        slots, end = self._machine.cache.lines, after + limit
        next_field = b',"next":%d' % end if len(slots) > end else b""
        is_small = min(end, len(slots)) <= SORT_CHUNK_SIZE
        ranked = list(islice(slots.in_order(), end)) if is_small else slots.ranked()
        yield b'{"lines":['
        position, comma = 0, b""
        for line in ranked:
            position += line is not None  # `ranked` yields None while it is still sorting.
            if position > end:
                break
            if line is None or position <= after or line.state not in MESI_LETTER:
                yield b""
                continue
            row = CachedLine(
                key=line.key,
                state=MESI_LETTER[line.state],
                version=line.record.version,
                lease_left_ms=int(line.lease_left_ms(now_ms())),
            )
            yield comma + msgspec.json.encode(row)
            comma = b","
        yield b"]%b}" % next_field

    def metrics_json(self, peers: Peers) -> dict[str, object]:
        """Return the body of `GET /metrics`."""
        lines, owned = self._machine.cache.lines, self._machine.cache.owned
        usage, backups = (
            self._memory.unsaved.usage,
            backup_status.cluster_state(self._machine, now_ms()),
        )
        counts = self._machine.counts
        links, replication_count = peers.links, peers.replication_messages_sent
        return {
            "hits": counts.hits,
            "misses": counts.misses,
            "hit_ratio": round(counts.hits / max(1, counts.hits + counts.misses), 4),
            "reads": counts.reads,
            "writes": counts.writes,
            "invalidations_sent": counts.invalidations_sent,
            "invalidations_received": counts.invalidations_received,
            "writebacks": counts.writebacks,
            "evictions": counts.evictions,
            "upgrades": counts.upgrades,
            "coherence_messages": links.sender.messages_sent - replication_count,
            "replication_messages": replication_count,
            "lines": len(lines),
            "capacity": self._config.capacity,
            "states": {**owned, "S": len(lines) - sum(owned.values())},
            "latency_ms": self._metrics.latencies(),
            "use_once": counts.use_once,
            "refetches": counts.refetches,
            "lease_waits": counts.lease_waits,
            "near_hits": counts.near_hits,
            "near_invalidations": counts.near_invalidations,
            "near_lease_waits": counts.near_lease_waits,
            "near_slow_releases": counts.near_slow_releases,
            "protocol_ignored": counts.ignored,
            "peer_frames_sent": links.sender.frames_sent,
            "peer_messages_dropped": links.sender.dropped,
            "peers_connected": len(links.outgoing),
            "store_failures": self._metrics.store_failures,
            "store_evictions": self._metrics.store_evictions,
            "disk_evictions": self._metrics.disk_evictions,
            "requests": self._metrics.requests,
            "errors": self._metrics.errors,
            "bytes": self._machine.cache.bytes,
            "near_clients": len(self._machine.lender.sessions),
            "near_copies": self._machine.lender.copy_count,
            "view": self._machine.replication.view.number,
            "backups_in_sync": int(backups == "in_sync"),
            "has_majority": int(backups != "unknown"),
            **({} if usage is None else {"stored_bytes": usage.total_bytes}),
        }

    def status(
        self, connected: frozenset[str], directory: DirectoryStatus, *, ready: bool
    ) -> Status:
        """Return the body of `GET /status`."""
        state = self._memory.members_file.state
        addresses = {**state.addresses, state.me: self._config.url}
        return Status(
            id=self._config.node_id,
            url=self._config.url,
            members=sorted(addresses.get(name, name) for name in self._machine.placement.members),
            list_version=self._machine.membership.members.version,
            peers_connected=sorted(addresses.get(name, first_url(name)) for name in connected),
            epoch=self._machine.epoch,
            lines=len(self._machine.cache.lines),
            bytes=self._machine.cache.bytes,
            capacity=self._config.capacity,
            capacity_bytes=self._config.capacity_bytes,
            keys_in_directory=len(self._machine.directory.entries),
            backups=backup_status.describe(self._machine, now_ms()),
            store_bytes=self._config.store_bytes,
            lease_ms=self._config.lease_ms,
            policy=self._config.policy,
            write_policy=self._config.write_policy,
            store_trouble=self._memory.checkpoints.outage_reason or None,
            store_warnings=list(self._memory.warnings),
            ready=ready,
            version=__version__,
            directory=directory,
        )

    # --- Directory entries ---

    async def directory(self, key: str) -> DirectoryResponse | Unavailable:
        """Return the directory entry of `key` from its home."""
        home = self._machine.placement.home(key)
        if home == self._machine.settings.me:
            return await self._describe_local_key(key)
        if reason := self._machine.cache.unreachable_reason(home):
            return Unavailable(True, reason)
        response = await self._queries.send(
            home, EntryRequest(key, 0), EntryResponse, REPLY_TIMEOUT_S
        )
        if response is None:
            return Unavailable(True, f"The key's home {home} is not responding")
        entry: dict[str, object] = msgspec.json.decode(response.entry)
        if "unavailable" in entry:
            return Unavailable(True, str(entry["unavailable"]))
        return msgspec.convert(entry, DirectoryResponse)

    async def _encode_entry(self, request: EntryRequest) -> EntryResponse:
        entry = await self._describe_local_key(request.key)
        body = {"unavailable": entry.reason} if isinstance(entry, Unavailable) else entry
        return EntryResponse(request.request_id, msgspec.json.encode(body))

    async def _describe_local_key(self, key: str) -> DirectoryResponse | Unavailable:
        """Describe `key` from its directory entry, or from main memory if it is not loaded.

        A deleted, expired or absent key has version 0, as it does for clients.
        """
        if not self._machine.can_serve_as_home(now_ms()):
            return Unavailable(True, "The key's home is not serving at the moment")
        entry = self._machine.directory.entries.get(key)
        if entry is None or entry.state in ("N", "BUSY_LOAD"):  # The record is not loaded.
            record = await self._memory.loader.peek(key)
            entry = self._machine.directory.entries.get(key) or entry  # Possibly loaded by now.
            if isinstance(record, StoreUnavailableError):
                return Unavailable(True, f"The store is unavailable: {record}")
        else:
            record = entry.record
        version = 0
        if record and record.value and not is_expired(record, self._memory.clock.now_ms()):
            version = record.version
        return self._describe_entry(entry or DirectoryEntry(key), version)

    def _describe_entry(self, entry: DirectoryEntry, version: int) -> DirectoryResponse:
        """Return the body of `GET /directory`. State U means that no node has a copy."""
        id_of, transaction = self._machine.id_of, None
        if entry.current is not None:
            transaction = Transaction(
                by=id_of(entry.current.source),
                request=type(entry.current.message).__name__,
                epoch=epoch_of(entry.sequence),
                number=counter_of(entry.sequence),
                waits_for=[id_of(member) for member in entry.awaiting_ack],
                queued=len(entry.queue),
            )
        copies = {id_of(member): copy.state for member, copy in entry.copies.items()}
        return DirectoryResponse(
            key=entry.key,
            home=id_of(self._machine.settings.me),
            state="U" if entry.state == "N" else str(entry.state),
            owner=next((node_id for node_id, state in copies.items() if state != "S"), None),
            sharers=[node_id for node_id, state in copies.items() if state == "S"],
            version=version,
            transaction=transaction,
        )
