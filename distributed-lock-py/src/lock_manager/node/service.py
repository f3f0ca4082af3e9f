"""The node's interface for the HTTP handlers."""

import asyncio
import logging

from lock_manager.config import Config
from lock_manager.core.locks import views
from lock_manager.core.locks.commands import (
    DATA_LOSS_COMMANDS,
    Acquire,
    Command,
    ForceRelease,
    Restore,
)
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.raft.core import RaftCore
from lock_manager.node.admin import AdminOperations
from lock_manager.node.applied_state import AppliedState
from lock_manager.node.flush_scheduler import FlushScheduler
from lock_manager.node.lifecycle.disk_monitor import DiskMonitor
from lock_manager.node.pending import PendingRequest, Proposals
from lock_manager.node.reads import PendingReads
from lock_manager.node.results import Listener, awaiting_restore_error, restore_in_progress_error
from lock_manager.node.watches import Watches
from lock_manager.storage.snapshots import SnapshotAbandonedError, SnapshotManager
from lock_manager.vendor.nodekit.http.errors import ApiError

log = logging.getLogger(__name__)

LARGE_LOCK_CLIENTS = 500  # A lock with more holders and waiters than this is encoded in steps.


class NodeService:
    """The handlers' interface to the node, which admits requests and holds the pending ones.

    The node takes the requests from here in its next flush, and completes them as it applies
    entries.

    Attributes:
        admin: The operations that act on Raft.
        proposals: The pending writes.
        reads: The pending linearizable reads.
        watches: The requests that wait for the holders of a lock to change.
        is_stopping: Whether `stop` has been called. It never becomes false again.
    """

    def __init__(
        self,
        core: RaftCore,
        state: AppliedState,
        flushes: FlushScheduler,
        *,
        admin: AdminOperations,
        disk: DiskMonitor,
        snapshots: SnapshotManager,
        config: Config,
    ) -> None:
        self._core = core
        self._state = state
        self._flushes = flushes
        self.admin = admin
        self._disk = disk
        self._snapshots = snapshots
        self._config = config
        self._loop = asyncio.get_running_loop()
        self.proposals = Proposals()
        self.reads = PendingReads()
        self.watches = Watches()
        self.is_stopping = False

    @property
    def awaits_restore(self) -> bool:
        """Whether clients are rejected because this cluster has no fencing tokens to continue.

        Only the leader checks the flag, and it is not replicated. The last token is 0 only in a
        cluster that has never been used, restored or raised, so no further state is needed.
        """
        return self._config.await_restore and not self._state.machine.table.last_token

    def submit(self, command: Command, listener: Listener) -> PendingRequest:
        """Start committing and applying a command.

        `listener` later receives the reply or an error, but never during this call. For an acquire
        that has to wait, the reply arrives when the wait ends.

        Raises:
            NotLeaderError: This node is not the leader.
            ApiError: The node cannot accept the command now.
        """
        if self.is_stopping or not self._core.is_leader:
            raise self.admin.not_leader_error()
        if self._disk.rejects_new_locks and isinstance(command, Acquire | Restore):
            raise ApiError(507, "Disk full", headers={"Retry-After": "5"}, definite=True)
        if self.awaits_restore and not isinstance(command, DATA_LOSS_COMMANDS):
            raise awaiting_restore_error(self._config.admin_command("raise-tokens"))
        if isinstance(command, ForceRelease):
            log.warning(
                "an operator is force-releasing lock %r (client %r): %s",
                command.lock_name,
                command.client_id or "*",
                command.reason,
            )
        is_batch_due = self.has_due_requests()
        request = self.proposals.submit(command, listener)
        if is_batch_due or not self._state.machine.would_queue_behind_waiters(command):
            self._flushes.wake()
        else:
            self._flushes.wake_later()
        return request

    def abandon(self, request: PendingRequest) -> None:
        """Cancel a request whose client has disconnected."""
        for follow_up in self.proposals.abandon(request):
            self.proposals.submit(follow_up, None)
        self._flushes.wake()

    def confirm_read(self, *, allow_empty: bool = False) -> asyncio.Future[None]:
        """Return a future that completes once the state reflects all acknowledged writes.

        The future may fail with `NotLeaderError` or `ApiError`.

        Raises:
            NotLeaderError: This node is not the leader.
            ApiError: A restore is incomplete, or is still awaited and `allow_empty` is false.
        """
        if not self._core.is_leader:
            raise self.admin.not_leader_error()
        if self._state.machine.partial_backup_id:
            raise restore_in_progress_error()
        if self.awaits_restore and not allow_empty:
            raise awaiting_restore_error(self._config.admin_command("raise-tokens"))
        self._flushes.wake()
        return self.reads.add(self._loop)

    async def wait_for_holders(self, lock_name: str, version: str) -> views.HoldersView:
        """Return the holders of a lock as soon as their version differs from `version`.

        Raises:
            NotLeaderError: This node is not the leader, or stepped down during the wait.
        """
        view = views.holders_view(self._state.machine, lock_name, self._state.cluster_ms())
        if view.version != version:
            return view
        if self.is_stopping or not self._core.is_leader:
            raise self.admin.not_leader_error()
        future: asyncio.Future[views.HoldersView] = self._loop.create_future()
        self.watches.add(self._state.machine, lock_name, version, future)
        try:
            return await future
        finally:
            self.watches.discard(lock_name, future)

    async def capture_snapshot(self) -> bytes:
        """Return a snapshot of the state machine that includes all applied entries.

        Raises:
            NotLeaderError: This node can no longer complete the snapshot.
            ApiError: A backup is only partly restored.
        """
        if self._state.machine.partial_backup_id:
            raise restore_in_progress_error()
        try:
            return await self._snapshots.capture(self._state.machine)
        except SnapshotAbandonedError:
            raise self.admin.not_leader_error() from None

    def lock_view(self, lock_name: str) -> views.LockView:
        """Return a view of one lock."""
        return views.lock_view(self._state.machine, lock_name, self._state.cluster_ms())

    def is_large_lock(self, lock_name: str) -> bool:
        """Return whether a lock has so many clients that it must be encoded in steps."""
        lock = self._state.machine.table.locks.get(lock_name)
        if lock is None:
            return False
        holder_count = len(lock.holders) if isinstance(lock.holders, dict) else 1
        return (
            holder_count + len(lock.queue or ()) + len(lock.conversions or ()) > LARGE_LOCK_CLIENTS
        )

    def state_and_time(self) -> tuple[LockMachine, int]:
        """Return the state machine, which must not be modified, and the cluster time."""
        return self._state.machine, self._state.cluster_ms()

    def validate(self, lock_name: str, fencing_token: int) -> bool:
        """Return whether the token belongs to a current hold on the lock."""
        return views.validate(self._state.machine, lock_name, fencing_token)

    # Methods that the node calls

    def has_due_requests(self) -> bool:
        """Return whether there are writes to propose without further delay."""
        return self.proposals.unproposed_count > 0 and self._flushes.delayed_wake is None

    def fail_leader_requests(self) -> None:
        """Fail the requests that only a leader can complete."""
        self.proposals.on_leadership_lost()
        self.reads.reject_all(self.admin.not_leader_error())
        self.watches.fail_all(self.admin.not_leader_error())
        self.admin.on_leadership_lost()

    def stop(self) -> None:
        """Fail all pending requests and stop accepting new ones."""
        self.is_stopping = True
        self.fail_leader_requests()
        self.proposals.reject_unproposed(self.admin.not_leader_error())
