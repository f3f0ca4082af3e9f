"""The I/O side of backups and failover.

The core decides what must be stored, deleted and copied (`Step.save_view`, `Step.prune`,
`Step.copy_out` and `Step.copy_in`). This module does that work in background tasks and reports
back to the core. `core/view.py` defines the terms.

A restart in a cluster of three reads each row of the other two nodes once, and writes each of the
returning node's rows once. These rules avoid other passes over the data:

* A member that holds no key empties its table in one transaction.
* A member looks for obsolete rows only if a view can have taken keys from it, and requests pages
  only if it can be a learner.
* After a planned stop, the other members delay new backups by the expected time of a restart. A
  crash causes no such delay.

If the other members have begun to create new backups, they must delete those again. That work waits
until the returning member has its keys, unless they need the space.

When a member shuts down, its backups take over before it exits. The others wait up to 5 s for it to
return before they create new backups.
"""

import asyncio
import logging
from functools import partial

from msgspec.structs import replace

from mesi_cache.clock import now_ms
from mesi_cache.core.machine import Machine
from mesi_cache.core.replication.controller import Replication
from mesi_cache.core.replication_messages import CopyPage, CopyRequest
from mesi_cache.core.step import Step
from mesi_cache.core.view import View
from mesi_cache.core.view_state import ViewState
from mesi_cache.node.executor import StepExecutor
from mesi_cache.node.exports import Exports
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.transport.peers import Peers

log = logging.getLogger(__name__)

HANDOVER_TIMEOUT_S = 2.0  # Part of the five seconds in which a node stops.
POLL_INTERVAL_S = 0.005
SAVE_RETRY_S = 0.25
SPACE_POLL_INTERVAL_S = 0.25
RESTART_BYTES_PER_S = 8 << 20  # A restart verifies all rows, so its duration grows with the data.
MAX_RESTART_WAIT_S = 5.0


class Failover:
    """The background work of storing views and copying keys."""

    def __init__(
        self, machine: Machine, memory: MainMemory, executor: StepExecutor, peers: Peers
    ) -> None:
        self._machine = machine
        self._memory = memory
        self._executor = executor
        self._peers = peers
        self._exports = Exports(peers, executor.tasks)
        self._discarded_view: View | None = None  # See `discard_keys_if_replaced`.
        # Since when the other members have been storing the keys of a failed one, or None.
        self.degraded_since_ms: float | None = None

    def execute(self, step: Step) -> None:
        """Start background tasks for the replication effects of `step`."""
        replication = self._machine.replication
        if step.save_view is not None:
            self._executor.tasks.spawn(self._save_view(replication, step.save_view))
        if step.prune:
            self._executor.tasks.spawn(self._prune(replication, step.prune))
        for learner, request in step.copy_out:
            self._exports.start(learner, request, partial(self._copy_out, replication))
        for home, page in step.copy_in:
            self._executor.tasks.spawn(self._copy_in(replication, home, page))

    async def _save_view(self, replication: Replication, state: ViewState) -> None:
        """Store `state`, and report that to the core. Retry for as long as the disk is full."""
        machine, memory, has_warned = self._machine, self._memory, False
        while replication.is_running:
            try:
                await memory.replication_file.update(lambda stored: replace(stored, views=state))
                epoch = (
                    await memory.epoch_file.advance() if machine.starts_new_term(state) else None
                )
            except OSError as e:
                if not has_warned:
                    log.warning("cannot store the view, will retry: %s", e.strerror or e)
                has_warned = True
                await asyncio.sleep(SAVE_RETRY_S)
                continue
            if replication.is_running:
                # `install_unsaved_view` may have started the term in the meantime.
                self._install(replication, state, epoch if machine.starts_new_term(state) else None)
            return

    def _install(self, replication: Replication, state: ViewState, new_epoch: int | None) -> None:
        previous_view, step = replication.view, self._executor.step()
        if new_epoch is not None:
            self._executor.begin_epoch(new_epoch)
        self._machine.view_saved(step, state, new_epoch or self._machine.epoch)
        if len(replication.view.intact) == len(self._machine.membership.members.names):
            self.degraded_since_ms = None
        elif self.degraded_since_ms is None:
            self.degraded_since_ms = step.now_ms
        self._executor.execute(step)
        if replication.view is not previous_view:
            self._log_view(previous_view, replication.view)
        if replication.is_beyond_repair:
            self._executor.refuse_damaged_data()

    def install_unsaved_view(self) -> None:
        """Switch to a view that excludes this withdrawn member, without waiting for the disk."""
        machine, previous_view = self._machine, self._machine.replication.view
        view, epoch = machine.replication.unsaved_view, machine.epoch
        if view is None:
            return
        if view.term > previous_view.term:
            if (spare_epoch := self._memory.epoch_file.take_spare()) is None:
                return
            epoch = spare_epoch
            self._executor.begin_epoch(epoch)
        step = self._executor.step()
        machine.install_unsaved(step, view, epoch)
        self._executor.stop_waiting_for_log()
        self._executor.execute(step)
        self._log_view(previous_view, view)

    def discard_keys_if_replaced(self) -> None:
        """Delete all keys to free space, if each of them has two holders without this member."""
        replication, me = self._machine.replication, self._machine.settings.me
        view = replication.view
        if view.is_settled and me not in view.base and view is not self._discarded_view:
            self._discarded_view = view
            self._executor.tasks.spawn(self._prune(replication, view.number))

    def _log_view(self, previous: View, view: View) -> None:
        describe = self._machine.format_ids

        failed, level = {*view.failed} - {*previous.failed}, logging.INFO
        if failed and not view.intact and failed <= {*view.running}:
            change = f"resuming after a restart of {describe(failed)}"
        elif failed and not view.intact:  # No backup is left that could take over.
            level = logging.WARNING
            change = f"continuing without {describe(failed - {*view.running})}"
        elif failed:
            is_planned = failed <= self._machine.replication.leaving_members()
            level = logging.INFO if is_planned else logging.WARNING
            change = f"the backups take over from {describe(failed)}"
        elif view.successor is not None:
            change = "no backups are kept until the next member list"
        elif view.is_settled:
            change = f"backups are in sync on {describe({*view.base})}"
        else:
            change = f"copying keys among {describe({*view.running})}"
        log.log(level, "view %d: %s", view.number, change, extra={"event": "view_changed"})

    async def _prune(self, replication: Replication, view_number: int) -> None:
        if not replication.is_current(view_number):
            return
        me, view, transfer = self._machine.settings.me, replication.view, self._memory.transfer
        placement = replication.placement
        if replication.has_obsolete_keys:
            is_needed = partial(replication.is_current, view_number)
            may_wait = view.can_copy and not view.may_learn(me)  # The next view prunes again.
            while may_wait and is_needed() and self._has_spare_space:  # noqa: ASYNC110 - no event
                await asyncio.sleep(SPACE_POLL_INTERVAL_S)
            if me not in view.homes:
                await transfer.truncate(is_needed)
            select = partial(placement.select, lambda key: me in placement.holders(key))
            await transfer.keep_only(select, is_needed)
        stopped = {*view.base} - {*view.running}
        if stopped and stopped <= replication.leaving_members() - {me}:
            # A member that has stopped on purpose usually returns, and the copy would be undone.
            restart_s = self._memory.log.used_bytes / RESTART_BYTES_PER_S
            await asyncio.sleep(min(restart_s, MAX_RESTART_WAIT_S))
        self._executor.run(replication.pruned, view_number)

    @property
    def _has_spare_space(self) -> bool:
        """Whether this member has enough space to keep its obsolete rows for a while."""
        # Eviction for `--store_bytes` is suspended until those rows are deleted.
        commit_log, has_limit = self._memory.log, self._memory.unsaved.usage is not None
        return not has_limit and commit_log.headroom_bytes > commit_log.used_bytes

    async def _copy_out(self, replication: Replication, learner: str, request: CopyRequest) -> None:
        if not replication.is_current(request.view_number) or request.after is None:
            return
        select = partial(replication.placement.select, replication.keys_for(learner))
        content = await self._memory.transfer.export_page(request.after, select)
        if replication.is_current(request.view_number):
            step = self._executor.step()
            page = CopyPage(request.members_version, request.view_number, request.after, *content)
            step.send.append((learner, page))
            self._executor.execute(step)

    async def _copy_in(self, replication: Replication, home: str, page: CopyPage) -> None:
        await self._memory.transfer.import_page(
            page.rows, page.last_uses, lambda: replication.is_current(page.view_number)
        )
        self._executor.run(replication.page_stored, home, page)

    async def hand_over(self) -> None:
        """Let the backups take over this member's keys before it stops, if that is possible."""
        replication = self._machine.replication
        self._executor.run(replication.leave)
        deadline_ms = now_ms() + HANDOVER_TIMEOUT_S * 1000
        while replication.is_handing_over(now_ms(), self._peers.connected):
            if now_ms() >= deadline_ms:
                log.warning("stopping before the other members have taken over this node's keys")
                return
            await asyncio.sleep(POLL_INTERVAL_S)
