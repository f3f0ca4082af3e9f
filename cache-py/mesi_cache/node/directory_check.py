"""Detection of a data directory that is outdated because the member has since run from another.

Such a directory may hold values that were overwritten in the meantime. It cannot reveal that by
itself, so the peers record its starts. A process is identified by its incarnation number:

1. On each new connection, a peer reports the latest incarnation that it has recorded for this
   member.
2. A directory stores its incarnation before it announces it. If the reported one is later than
   any that this directory has announced to that peer, it came from another directory.
3. In that case the member sets its data aside and continues as if it had lost its disk.
4. The member announces its incarnation, and the peer records it durably.

A starting member serves none of its keys until this is complete with every reachable peer. A
running member that replaces its database announces a new incarnation, because the old files may
have been moved and not deleted.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from msgspec.structs import replace

from mesi_cache.clock import now_ms
from mesi_cache.config import Config
from mesi_cache.core.machine import Machine
from mesi_cache.core.near.messages import MAX_LEASE_MS
from mesi_cache.core.replication.state import ViewState
from mesi_cache.node.driver import Driver
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.records.transfer import OUTDATED_DIRECTORY
from mesi_cache.storage.tasks import BackgroundTasks
from mesi_cache.transport.peers import Peers
from mesi_cache.transport.wire import StartAnnouncement, StartRecord

log = logging.getLogger(__name__)

RESPONSE_TIMEOUT_S = 2.0  # How long a starting member waits for a peer that is connected.


class DirectoryCheck:
    """Both sides of the check: this member's own directory, and its record of the peers."""

    def __init__(
        self, config: Config, machine: Machine, memory: MainMemory, driver: Driver, peers: Peers
    ) -> None:
        self._config = config
        self._machine = machine
        self._memory = memory
        self._driver = driver
        self._peers = peers
        self._file = memory.replication_file
        self._incarnation = memory.epoch_file.epoch
        self._started_ms = now_ms()
        self._tasks = BackgroundTasks("checking the data directory", driver.halt)
        self._check_lock = asyncio.Lock()  # Held during a comparison and any emptying.
        self._confirming_peers: set[str] = set()  # Peers that have recorded this start.
        self._progress = asyncio.Event()  # Set when a peer confirms or disconnects.
        # False until the reachable peers have vouched for the directory, or it has been emptied.
        self.is_verified = False
        self.warning = ""  # Describes the discarded directory, or is empty if there was none.

    def start(self) -> None:
        """Resume the suspended core once no peer has reported the directory as outdated."""
        if self._peers.addresses:
            self._tasks.spawn(self._resume_after_check())
        else:
            self._resume()

    async def _resume_after_check(self) -> None:
        await self._wait_for_peers()
        self._resume()

    def _resume(self) -> None:
        self.is_verified = True
        step = self._driver.step()
        self._machine.resume(step, self._peers.replicating)
        self._driver.execute(step)

    async def _wait_for_peers(self) -> None:
        """Wait until every reachable peer has vouched for this directory and recorded the start."""
        await self._peers.all_dialed.wait()
        with suppress(TimeoutError):  # A late report is still acted on.
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                while not self._confirming_peers.issuperset(self._peers.replicating):
                    await self._progress.wait()
                    self._progress.clear()
        async with self._check_lock:
            pass  # Wait for an outdated directory to be emptied, however long that takes.

    def on_up(self, name: str) -> None:
        """Start the check with a newly connected peer, in both directions."""
        self._send_record(name)
        if self._file.state.announced.get(name) == self._incarnation:
            self._peers.send(name, StartAnnouncement(self._incarnation))

    def announce_new_database(self, epoch: int) -> None:
        """Make the peers reject any copy of this directory that was taken before `epoch`.

        A peer that is disconnected receives the announcement when it connects again.
        """
        self._incarnation = epoch
        for name in self._peers.replicating:
            self._tasks.spawn(self._check(name, recorded=0))

    def on_down(self) -> None:
        """Stop waiting for a peer that has disconnected."""
        self._progress.set()

    def _send_record(self, name: str) -> None:
        self._peers.send(name, StartRecord(self._file.state.peer_starts.get(name, 0)))

    def on_record(self, name: str, record: StartRecord) -> None:
        """Compare a peer's record of this member with the history of this directory."""
        if record.incarnation == self._incarnation:
            self._confirming_peers.add(name)
            self._progress.set()
            return
        leases_until_ms = self._started_ms + MAX_LEASE_MS
        ran_elsewhere = record.incarnation > self._file.state.announced.get(name, 0)
        if ran_elsewhere and now_ms() < leases_until_ms:
            # Only the other directory has recorded whether that process lent copies to clients.
            self._machine.lender.earlier_leases_until_ms = leases_until_ms
        self._tasks.spawn(self._check(name, record.incarnation))

    async def _check(self, name: str, recorded: int) -> None:
        async with self._check_lock:
            stored = self._file.state
            if recorded > max(stored.data_since, stored.announced.get(name, 0)):
                await self._discard_directory(name, recorded)
            incarnation = self._incarnation
            try:
                await self._file.update(
                    lambda state: replace(state, announced={**state.announced, name: incarnation})
                )
            except OSError as e:  # A node with a full disk can still serve reads.
                log.warning("cannot record this start: %s", e.strerror or e)
                return
        self._peers.send(name, StartAnnouncement(incarnation))

    async def _discard_directory(self, name: str, recorded: int) -> None:
        """Empty main memory, and continue as a new process."""
        machine, memory, directory = self._machine, self._memory, self._config.data_dir
        self.warning = (
            f"{directory} was outdated, because {machine.names.get(name, name)} has seen this node "
            f"run from another directory since: its values were moved to "
            f"{directory / OUTDATED_DIRECTORY}"
        )
        log.warning("%s", self.warning)
        # Drop every copy first, because the values that this home has granted may be stale.
        machine.suspend()
        epoch = await memory.epoch_file.advance()
        self._driver.begin_epoch(epoch)
        step = self._driver.step()
        machine.restart_empty(step, epoch, ViewState(is_blank=True))
        self._driver.execute(step)
        await memory.transfer.set_aside(directory / OUTDATED_DIRECTORY)
        data_since = max(epoch, recorded)
        await self._file.update(
            lambda state: replace(state, views=ViewState(is_blank=True), data_since=data_since)
        )
        step = self._driver.step()
        machine.resume(step)
        self._driver.execute(step)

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

    async def stop(self) -> None:
        """Cancel the checks in progress."""
        await self._tasks.stop()
