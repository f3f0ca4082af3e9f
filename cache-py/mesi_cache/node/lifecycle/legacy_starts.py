"""The records of starts with which releases 0.3.0 and 0.4.0 detect an outdated data directory.

Those releases send no reports. A process is identified by its incarnation number instead:

1. On each new connection, a peer reports the latest incarnation that it has recorded for this
   member. An upgraded peer does so too, because its record may predate all of its sightings.
2. A directory stores its incarnation before it announces it. If the reported one is later than
   any that this directory has announced to that peer, it came from another directory.
3. The member announces its incarnation to a peer of such a release, which records it durably.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from msgspec.structs import replace

from mesi_cache.storage.directory.replication_file import ReplicationFile
from mesi_cache.storage.tasks import BackgroundTasks
from mesi_cache.transport.peers import Peers
from mesi_cache.transport.wire import StartAnnouncement, StartRecord

log = logging.getLogger(__name__)


class LegacyStarts:
    """Both sides of the check. `on_record` is called whenever a peer has reported its record."""

    def __init__(
        self,
        file: ReplicationFile,
        peers: Peers,
        tasks: BackgroundTasks,
        on_record: Callable[[], None],
    ) -> None:
        self._file = file
        self._peers = peers
        self._tasks = tasks
        self._on_record = on_record
        self._records: dict[str, int] = {}  # The latest `StartRecord` of each peer.
        self._incarnation = 0  # The one to announce, or 0 until the directory is in use.

    @property
    def has_all_records(self) -> bool:
        """Whether every connected peer has reported its record."""
        return self._records.keys() >= {*self._peers.replicating}

    def find_witness(self) -> str | None:
        """Return a peer that has seen this member run from a later directory, if there is one."""
        stored = self._file.state
        for name, recorded in self._records.items():
            if recorded > max(stored.data_since, stored.announced.get(name, 0)):
                return name
        return None

    def announce(self, incarnation: int) -> None:
        """Make the peers reject any copy of this directory that predates `incarnation`."""
        self._incarnation = incarnation
        for name in self._peers.legacy:
            self._tasks.spawn(self._announce(name))

    def on_up(self, name: str) -> None:
        """Send this member's record of a newly connected peer."""
        self._send_record(name)
        self._tasks.spawn(self._announce(name))

    def on_record(self, name: str, record: StartRecord) -> None:
        """Take a peer's record of this member."""
        self._records[name] = record.incarnation
        self._on_record()
        self._tasks.spawn(self._announce(name))

    async def _announce(self, name: str) -> None:
        incarnation = self._incarnation
        is_needed = self._records.get(name, incarnation) < incarnation
        if not is_needed or name not in self._peers.legacy or self.find_witness():
            return
        try:
            await self._file.update(
                lambda state: replace(state, announced={**state.announced, name: incarnation})
            )
        except OSError as e:  # A node with a full disk can still serve reads.
            log.warning("cannot record this start: %s", e.strerror or e)
        else:
            self._peers.send(name, StartAnnouncement(incarnation))

    def on_announcement(self, name: str, announcement: StartAnnouncement) -> None:
        """Record a peer's start, and confirm it once it is durable."""
        self._tasks.spawn(self._record(name, announcement.incarnation))

    async def _record(self, name: str, incarnation: int) -> None:
        try:
            await self._file.update(
                lambda state: replace(state, peer_starts={**state.peer_starts, name: incarnation})
            )
        except OSError as e:
            log.warning("cannot record the start of %s: %s", name, e.strerror or e)
        else:
            self._send_record(name)

    def _send_record(self, name: str) -> None:
        self._peers.send(name, StartRecord(self._file.state.peer_starts.get(name, 0)))
