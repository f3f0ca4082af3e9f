"""Executable invariants of the coherence protocol.

`check_machine` checks one node, and `check_cluster` checks all nodes at the same instant.
`VersionChecker` checks properties over time. The simulation and the model checker run all of them
after every step.
"""

from collections.abc import Iterable, Sequence

from mesi_cache.core.cache.line import Line
from mesi_cache.core.cache.table import OWNING, READABLE, REQUESTING
from mesi_cache.core.cache.table import State as LineState
from mesi_cache.core.directory.entry import DirectoryEntry
from mesi_cache.core.directory.table import BUSY
from mesi_cache.core.directory.table import State as EntryState
from mesi_cache.core.machine import Machine
from mesi_cache.core.messages import CLIENTS
from mesi_cache.core.near.lender import LoanState
from mesi_cache.core.records import Record
from mesi_cache.core.sequence import epoch_of

type View = tuple[Machine, float]  # A running machine and its local time in milliseconds.


def check_machine(machine: Machine) -> None:
    """Assert the invariants that involve only one node."""
    cache = machine.cache
    # The cache never holds more lines than it has slots.
    assert len(cache.lines) <= machine.settings.capacity, "more lines than slots"
    total_bytes = sum(len(line.record.value or b"") for line in cache.lines.values())
    assert total_bytes == cache.bytes, "cache.bytes does not match the size of the values"
    states: list[str] = [line.state for line in cache.lines.values()]
    assert cache.owned == {"M": states.count("M"), "E": states.count("E")}, (
        "cache.owned does not match the line states"
    )
    max_bytes = machine.settings.capacity_bytes
    assert total_bytes <= max_bytes or len(cache.lines) == 1, "the values exceed capacity_bytes"
    # A line occupies a slot if and only if it is readable.
    for key, line in cache.table.items():
        has_slot = cache.lines.get(key) is line
        assert has_slot == (line.state in READABLE), f"{key} in {line.state}: has_slot={has_slot}"
        _check_line(line)
    assert all(key in cache.table for key in cache.lines), (
        "a cached line is missing from the line table"
    )
    # Each session counts exactly the lines that share its lease.
    for home, session in cache.sessions.items():
        lines = [line for line in cache.lines.values() if line.session is session]
        assert session.line_count == len(lines), f"{home}: session counts {session.line_count}"
    for entry in machine.directory.entries.values():
        _check_entry(entry)
    _check_loans(machine)


def _check_loans(machine: Machine) -> None:
    lender = machine.lender
    copy_count = sum(len(loan.holders) for loan in lender.loans.values())
    assert copy_count == lender.copy_count, "copy_count does not match the holders"
    for key, loan in lender.loans.items():
        # A loan ends with its last holder.
        assert bool(loan.holders) != (loan.state is LoanState.REQUESTED), f"{key}: {loan.state}"
        assert all(key in session.keys for session in loan.holders.values()), f"{key}: not held"
        if loan.holders:
            entry = machine.directory.entries.get(key)
            is_current = entry and CLIENTS in entry.copies and entry.record == loan.record
            assert is_current, f"{key}: the directory does not track the value that clients hold"


def _check_line(line: Line) -> None:
    label = f"{line.key} in {line.state}"
    # A request is in flight if and only if the line is waiting for data.
    assert (line.request is not None) == (line.state in REQUESTING), (
        f"{label}: request does not match the state"
    )
    # Only an owner has pending writes, and their versions are consecutive.
    assert not line.pending_writes or line.state in OWNING, (
        f"{label}: pending writes without ownership"
    )
    for offset, write in enumerate(line.pending_writes, 1):
        assert write.record.version == line.record.version + offset, f"{label}: version gap"
    # A line has a value if and only if it is readable.
    assert (line.record.value is not None) == (line.state in READABLE), (
        f"{label}: value does not match the state"
    )
    # No call waits on an idle line, where nothing would ever serve it.
    idle = line.state is LineState.I
    assert not (idle and any(not call.done for call in line.waiting)), f"{label}: a call is stuck"


def _check_entry(entry: DirectoryEntry) -> None:
    label = f"{entry.key} in {entry.state} at home"
    copy_count = len(entry.copies)
    match entry.state:
        case EntryState.U | EntryState.N | EntryState.BUSY_LOAD:
            assert copy_count == 0, f"{label}: {copy_count} copies"
        case EntryState.EM | EntryState.BUSY_FETCH:
            assert copy_count == 1, f"{label}: {copy_count} copies"
        case EntryState.S | EntryState.BUSY_INV:
            assert copy_count >= 1, f"{label}: no copy"
            assert all(copy.state == "S" for copy in entry.copies.values()), (
                f"{label}: a copy is not shared"
            )
    # The home waits only for members that hold a copy, and is busy only while it has a request.
    assert entry.awaiting_ack.keys() <= entry.copies.keys(), (
        f"{label}: waiting for a member without a copy"
    )
    waiting = entry.state in (EntryState.BUSY_INV, EntryState.BUSY_FETCH)
    assert bool(entry.awaiting_ack) == waiting, f"{label}: awaiting_ack does not match the state"
    assert (entry.current is not None) == (entry.state in BUSY), (
        f"{label}: current request does not match the state"
    )
    # Only an existing value can be shared.
    if copy_count and entry.state in (EntryState.S, EntryState.BUSY_INV):
        assert entry.record.value is not None, f"{label}: copies of an absent value"
    # Requests are queued only behind a transaction in progress.
    assert not entry.queue or entry.state in BUSY, f"{label}: queued requests on an idle entry"


def check_cluster(views: Sequence[View]) -> None:
    """Assert the invariants that involve several nodes at the same instant."""
    machines = {machine.settings.me: (machine, now_ms) for machine, now_ms in views}
    _check_replication(views)
    valid_copies: dict[str, list[tuple[Machine, Line]]] = {}
    for machine, now_ms in views:
        for line in machine.cache.lines.values():
            if line.is_valid(now_ms):
                valid_copies.setdefault(line.key, []).append((machine, line))
    for key, copies in valid_copies.items():
        # Single writer or multiple readers: if there is an owner, it has the only valid copy.
        owners = [machine for machine, line in copies if line.state in OWNING]
        assert not owners or len(copies) == 1, (
            f"an owner must have the only copy, but {key} is "
            + " and ".join(f"{line.state} on {holder.settings.me}" for holder, line in copies)
        )
        # All valid copies have the same version and value.
        records = {(line.record.version, line.record.value) for _, line in copies}
        assert len(records) == 1, f"{key}: copies differ: {records}"
        home = machines.get(copies[0][1].home)
        if home is not None:
            for machine, line in copies:
                _check_tracked_by_home(*home, machine, line)


def _check_replication(views: Sequence[View]) -> None:
    """Assert that members agree on each view, and that only one term is being served."""
    chosen: dict[tuple[int, int], object] = {}
    serving_terms: dict[int, int] = {}
    for machine, now_ms in views:
        replication, version = machine.replication, machine.membership.members.version
        view = replication.view
        if not view.number:
            continue
        assert chosen.setdefault((version, view.number), view) == view, (
            f"there are two views with number {view.number}"
        )
        if now_ms < replication.leases.until_ms:
            other_term = serving_terms.setdefault(version, view.term)
            assert other_term == view.term, f"leases for terms {other_term} and {view.term}"


def _check_tracked_by_home(home: Machine, home_ms: float, machine: Machine, line: Line) -> None:
    """Assert that the directory of `home` tracks the valid `line` that `machine` holds."""
    label = f"{line.key} on {machine.settings.me} ({line.state}, {line.sequence})"
    if epoch_of(line.sequence) != home.epoch:
        # A copy from an earlier epoch is valid only while the home is not granting yet.
        is_waiting = home_ms < home.directory.grants_from_ms or not home.can_serve_as_home(home_ms)
        assert is_waiting, f"{label}: outlived its home's epoch"
        return
    # The directory tracks every valid copy.
    entry = home.directory.entries.get(line.key)
    copy = entry.copies.get(machine.settings.me) if entry is not None else None
    assert entry is not None, f"{label}: the home has no entry"
    assert copy is not None, f"{label}: the home does not track this copy"
    assert copy.epoch == machine.epoch, f"{label}: granted to another epoch"
    # A fetch that leaves a shared copy renumbers it before the home receives the FetchAck.
    home_sequence = max(copy.sequence, entry.sequence) if entry.awaiting_ack else copy.sequence
    assert home_sequence >= line.sequence, (
        f"{label}: the home's sequence number is only {home_sequence}"
    )
    # A shared copy matches the home's log. An owner's copy may lag while its ack is in flight,
    # which is safe because no other node can read the key in the meantime.
    if line.state in OWNING or copy.state != "S":
        assert line.record.version <= entry.record.version, f"{label}: ahead of its home"
    else:
        assert line.record.version == entry.record.version, (
            f"{label}: version differs from the home's"
        )


class VersionChecker:
    """Checks that versions increase by one and that acknowledged writes are never lost."""

    def __init__(self) -> None:
        self._logged: dict[str, Record] = {}
        self._acknowledged: dict[str, int] = {}

    def logged(self, key: str, record: Record) -> None:
        """Assert that a newly logged record has the next version of its key."""
        previous = self._logged.get(key)
        expected = previous.version + 1 if previous else 1
        assert record.version == expected, f"{key}: {record.version} logged, not {expected}"
        self._logged[key] = record

    def acknowledged(self, key: str, version: int) -> None:
        """Assert that a version acknowledged to a client is in the home's log."""
        previous = self._logged.get(key)
        assert previous is not None, f"{key}: acknowledged, but never logged"
        assert version <= previous.version, (
            f"{key}: version {version} was acknowledged but not logged"
        )
        self._acknowledged[key] = max(version, self._acknowledged.get(key, 0))

    def recovered(self, records: Iterable[tuple[str, Record]]) -> None:
        """Assert that a restarted home has recovered every acknowledged write.

        Unacknowledged writes may be lost, in which case their versions can be used again.
        """
        for key, record in records:
            acknowledged_version = self._acknowledged.get(key, 0)
            assert record.version >= acknowledged_version, (
                f"{key}: acknowledged {acknowledged_version}, recovered {record.version}"
            )
            self._logged[key] = record
