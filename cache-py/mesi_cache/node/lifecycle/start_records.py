"""The detection of an outdated directory from the starts that releases 0.3.0 and 0.4.0 recorded.

Those releases stored no sightings. Each process stored its incarnation number and then announced it
to its peers, which recorded it in `replication.json`. After all nodes were stopped for an upgrade,
only these records reveal a node that has been started from an old copy of its directory.

On each new connection, a peer therefore sends its record of this member. If that is later than any
incarnation that this directory has announced to the peer, it came from another directory. A member
waits for these messages before it serves, so a peer without a record must send one too.
"""

from collections.abc import Callable

from mesi_cache.storage.directory.replication_file import ReplicationFile
from mesi_cache.transport.peers import Peers
from mesi_cache.transport.wire import StartRecord


class StartRecords:
    """Both sides of the check. `on_record` is called whenever a peer has reported its record."""

    def __init__(self, file: ReplicationFile, peers: Peers, on_record: Callable[[], None]) -> None:
        self._file = file
        self._peers = peers
        self._on_record = on_record
        self._records: dict[str, int] = {}  # The latest `StartRecord` of each peer.

    @property
    def has_all_records(self) -> bool:
        """Whether every connected peer has reported its record."""
        return self._records.keys() >= self._peers.connected

    def find_witness(self) -> str | None:
        """Return a peer that has seen this member run from a later directory, if there is one."""
        stored = self._file.state
        for name, recorded in self._records.items():
            if recorded > max(stored.data_since, stored.announced.get(name, 0)):
                return name
        return None

    def on_up(self, name: str) -> None:
        """Send this member's record of a newly connected peer."""
        self._peers.send(name, StartRecord(self._file.state.peer_starts.get(name, 0)))

    def on_record(self, name: str, record: StartRecord) -> None:
        """Take a peer's record of this member."""
        self._records[name] = record.incarnation
        self._on_record()
