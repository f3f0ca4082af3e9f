"""Startup and shutdown of a cluster member inside another program.

The member belongs to the event loop that starts it (see `host_loop.py`). It claims one of the
configured addresses, which are called *slots* (see `address_slots.py`). If no slot is free, the
member keeps trying in the background, and calls wait until it has one. A running member may also
serve vacant slots through *stand-ins*.

A member halts if its files are deleted. No supervisor notices that, because the process keeps
running, so the member starts again by itself. It stays halted after any other fatal error. That
includes a directory that was moved or unmounted, because a new one would take its place.
"""

import asyncio
import logging
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from mesi_cache.api.member import Member, SlotInUseError
from mesi_cache.config import Config, ConfigError
from mesi_cache.core.step import Unavailable
from mesi_cache.embedded.address_slots import StandIns, claim_slot
from mesi_cache.embedded.background_start import HostedMember
from mesi_cache.embedded.fork_guard import close_resources
from mesi_cache.embedded.host_loop import HostLoop
from mesi_cache.embedded.slot_check import SlotCheck
from mesi_cache.errors import CacheUnavailable, NotRunning
from mesi_cache.node.lifecycle.resources import MemberResources
from mesi_cache.node.node import NodeDriver
from mesi_cache.storage.damage import LostFileError
from mesi_cache.vendor.nodekit.client.runtime import forking
from mesi_cache.vendor.nodekit.client.runtime.stalls import ResponseTimeout
from mesi_cache.vendor.nodekit.system.tasks import halting, start_restarting
from mesi_cache.vendor.nodekit.system.threads import run_in_thread

log = logging.getLogger(__name__)

SINGLE_SLOT_TIMEOUT_S = 25.0  # gunicorn kills a worker that is not serving after 30 s.
SLOT_TIMEOUT_S = 0.5  # uvicorn stops the old worker only after the new one has started.
SLOT_WARNING_S = 6.0  # Log a warning after waiting this long for a slot.
START_RETRY_S = 1.0
# Peers whose files were deleted too must halt first. If they halted while this member was copying
# their keys, all members would wait for the lost directories.
RESTART_DELAY_S = 1.5
JOIN_TIMEOUT_S = 3.0
READY_TIMEOUT_S = 4.0  # How long a call waits for a slot. Matches the core's call timeout.
_CLAIM_TASK = "claim a cache address"
_HALTED = (
    "The data directory failed, or a safety check failed: correct the cause that the log names, "
    "and restart this process"
)
_HELD_LOCALLY = (
    "an earlier CacheNode in this process is still running there: reuse that node, or call its "
    "stop() first"
)
_STARTED_IN_UWSGI_MASTER = (
    "an embedded cache node cannot run in the process from which uWSGI forks its workers: start "
    "uWSGI with --lazy-apps, or do not use the cache while the application loads"
)


class EmbeddedMember:
    """The lifecycle of the member behind a `CacheNode`.

    Args:
        slots: The configuration of each address that the member may claim.
        config_for: Returns the configuration for any address. None unless workers share a list.
        on_change: Called when the node becomes available or unavailable.
    """

    def __init__(
        self,
        slots: Sequence[Config],
        config_for: Callable[[str], Config] | None,
        on_change: Callable[[], None],
    ) -> None:
        self.node: NodeDriver | None = None
        self.host: HostLoop | None = None
        self.slot_urls = frozenset(slot.url for slot in slots)
        self._slots = slots
        self._config_for = config_for
        self._on_change = on_change
        self._member: Member | None = None
        self._stand_ins: StandIns | None = None
        self._tasks: dict[str, asyncio.Task[None]] = {}  # The restarting tasks, by name.
        self._ready = asyncio.Event()
        self.halted = False
        # The task that closes a halted member. Canceling it would leave the port and files open.
        self._recovery: asyncio.Task[None] | None = None
        self._not_running_reason = "it has not been started"
        self._was_started = False  # Use before the first start is a programming error.

    @property
    def config(self) -> Config:
        """The configuration of the claimed slot, or else of the first one."""
        return self._member.resources.config if self._member is not None else self._slots[0]

    @property
    def is_worker_pool(self) -> bool:
        """Whether all members of the cluster are processes that share one list of addresses."""
        return self._config_for is not None and self.slot_urls.issuperset(self._slots[0].members)

    # --- Startup ---

    async def start(self) -> None:
        """Claim a slot and start serving. Raise `ConfigError` if that is impossible."""
        forking.check()
        if forking.is_uwsgi_master():
            raise ConfigError(_STARTED_IN_UWSGI_MASTER)
        if self.host is not None:
            raise RuntimeError("this node has already been started")
        if not self._was_started:
            self._pin_paths()
        self.host, self._was_started = HostLoop(), True
        has_several_slots = len(self._slots) > 1
        # Do not wait for slots that are held by other nodes in this process.
        all_held_locally = _local_urls().issuperset(self.slot_urls)
        check = self._create_check()
        if all_held_locally:
            timeout_s = 0.0
        else:
            timeout_s = SLOT_TIMEOUT_S if has_several_slots else SINGLE_SLOT_TIMEOUT_S
        try:
            await self._serve(await claim_slot(self._slots, check, timeout_s))
        except SlotInUseError as e:
            if all_held_locally or not has_several_slots:
                self.host = None
                if all_held_locally:
                    raise type(e)(f"{e} ({_HELD_LOCALLY})") from None
                raise
            self._not_running_reason = "no address is free: list one address for each process"
            self._spawn(_CLAIM_TASK, self._claim_in_background, check)
        except BaseException:
            self.host = None
            raise
        running_members.add(self)

    def _spawn(self, name: str, work: Callable[..., Awaitable[None]], *args: object) -> None:
        self._tasks[name] = start_restarting(name, partial(work, *args))

    def _create_check(self) -> SlotCheck:
        return SlotCheck(self._slots, _local_urls(), is_list=self._config_for is not None)

    def _pin_paths(self) -> None:
        """Make relative paths absolute, because the program may change its working directory.

        The node would otherwise conclude that its files have been deleted.
        """
        try:
            directory = Path.cwd()
        except FileNotFoundError:  # The working directory is deleted, so only absolute paths work.
            return
        config_for = self._config_for
        self._slots = [slot.resolve_paths(directory) for slot in self._slots]
        if config_for is not None:
            self._config_for = lambda address: config_for(address).resolve_paths(directory)

    async def _claim_in_background(self, check: SlotCheck, delay_s: float = 0.0) -> None:
        """Wait for a slot and start serving. Try again if the slot cannot be opened."""
        await asyncio.sleep(delay_s)
        while True:
            try:
                await self._serve(await self._wait_for_slot(check))
            except (ConfigError, OSError) as e:  # The cause may be temporary, such as a full disk.
                if self._not_running_reason != str(e):
                    self._not_running_reason = str(e)
                    log.error("the cache node cannot start, will retry: %s", e)
                await asyncio.sleep(START_RETRY_S)
            else:
                return

    async def _wait_for_slot(self, check: SlotCheck) -> MemberResources:
        try:
            return await claim_slot(self._slots, check, SLOT_WARNING_S)
        except SlotInUseError:
            log.warning("cache node: %s", self._not_running_reason)
            return await claim_slot(self._slots, check, float("inf"))

    async def _serve(self, resources: MemberResources) -> None:
        try:
            member = HostedMember(
                resources, self._halt, expect_replacement=self._config_for is not None
            )
            await member.launch(self._publish_node)
        except BaseException:
            await resources.lifecycle.close()
            await run_in_thread(close_resources, resources)
            raise
        if member.node is not None:
            await _wait_until_joined(member.node)
        self._member, self.halted = member, False
        if member.node is not None:
            self._publish_node()
        else:  # The stand-ins must start meanwhile, because the repair needs their keys.
            self._not_running_reason = resources.lifecycle.not_ready_reason or "starting"
        if self._config_for is not None:
            self._stand_ins = StandIns(self._slots, self._config_for, member)
            self._spawn("serve vacant cache addresses", self._stand_ins.watch)

    def _publish_node(self) -> None:
        if self._member is not None:
            self.node = self._member.node
            self._ready.set()
            self._on_change()

    # --- Access to the node ---

    def require_node(self) -> NodeDriver:
        """Return the node.

        Raises:
            RuntimeError: The node is not running.
            CacheUnavailable: The node has halted after a fatal error.
        """
        forking.check()
        if self.halted:
            raise CacheUnavailable(Unavailable(True, _HALTED), self.config.url)
        if self.node is None and self._member is not None:  # It waits for a repair.
            raise CacheUnavailable(Unavailable(True, self._not_running_reason), self.config.url)
        if self.node is None:
            reason = (
                f"this node is not running: use it inside `async with` ({self._not_running_reason})"
            )
            raise NotRunning(reason) if self._was_started else RuntimeError(reason)
        return self.node

    async def wait_for_node(self) -> NodeDriver:
        """Return the node like `require_node`, but first wait for a slot if necessary."""
        if self._recovery is not None and not self._recovery.done():
            await asyncio.wait((self._recovery,), timeout=READY_TIMEOUT_S)
        if self.node is None and (self._tasks or self._member is not None):
            try:
                async with ResponseTimeout(READY_TIMEOUT_S):
                    await self._ready.wait()
            except TimeoutError:
                raise CacheUnavailable(
                    Unavailable(True, self._not_running_reason), self.config.url
                ) from None
        return self.require_node()

    def node_if_ready(self) -> NodeDriver | None:
        """Return the node if the caller can use it directly, or None. This is the fast path."""
        forking.check()
        host = self.host
        return None if host is None or self.halted or not host.is_current() else self.node

    def is_current(self) -> bool:
        """Return whether the caller is on the node's loop. Raise `NotRunning` if that has ended."""
        forking.check()
        if self.host is None or self.host.is_current():
            return True
        if self.host.has_ended():
            raise NotRunning("the event loop that this node was started on has ended")
        return False

    async def call[T](self, function: Callable[..., Coroutine[Any, Any, T]], *args: Any) -> T:
        """Run `function` on the node's event loop, on behalf of a caller on another loop."""
        if self.host is None:
            raise NotRunning(self._not_running_reason)
        try:
            return await self.host.call(function, *args)
        except TimeoutError:
            blocked = Unavailable(False, "The event loop that this node runs on is blocked")
            raise CacheUnavailable(blocked, self.config.url) from None

    def _halt(self) -> None:
        """Stop serving after a fatal error, as if the process had crashed."""
        log.error("the cache node has stopped: its data directory or a safety check failed")
        if not self.halted and self._member is not None:
            self._start_recovery(self._member)
        self.halted = True
        self._on_change()

    def _start_recovery(self, member: Member) -> None:
        # If this task fails, the state of the files is unknown, so the member stays halted.
        tasks = halting("the recovery of the halted cache node", lambda _: None)
        self._recovery = tasks.spawn(self._restart_if_files_are_lost(member))

    async def _restart_if_files_are_lost(self, member: Member) -> None:
        if not await _has_lost_files(member.resources):
            return
        if await run_in_thread(member.resources.data_dir.has_moved):
            # A deletion may follow the move.
            self._spawn("check the moved data directory", self._check_files_later, member)
            return
        log.warning("restarting the cache node, because its files were deleted")
        try:
            await self._close("it is restarting, because its files were deleted")
        except Exception:  # The port and the files are closed nevertheless.
            log.exception("the halted cache node did not stop cleanly")
        self._spawn(_CLAIM_TASK, self._claim_in_background, self._create_check(), RESTART_DELAY_S)
        self.halted = False

    async def _check_files_later(self, member: Member) -> None:
        await asyncio.sleep(START_RETRY_S)
        self._start_recovery(member)

    # --- Shutdown ---

    async def stop(self) -> None:
        """Evict all cached values, save logged writes and release the port, within 5 s."""
        forking.check()
        host = self.host
        if host is None:
            return
        if not host.is_current() and not host.has_ended():
            await host.call(self.stop)
            return
        if self._recovery is not None and not host.has_ended():
            await asyncio.wait((self._recovery,))
        self._leave_host()
        await self._close("it has been stopped", has_loop_ended=host.has_ended())

    async def _close(self, reason: str, *, has_loop_ended: bool = False) -> None:
        member, stand_ins, tasks = self._member, self._stand_ins, self._tasks.values()
        resources = self._detach(reason)
        try:
            if has_loop_ended:
                log.warning(
                    "the event loop ended before the cache node was stopped: other nodes will "
                    "wait for its leases"
                )
                return
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            stopping = [item.stop() for item in (member, stand_ins) if item is not None]
            await asyncio.gather(*stopping)
        finally:
            for item in resources:
                await run_in_thread(close_resources, item)

    def after_fork(self) -> None:
        """Detach from the node, which keeps running in the parent process."""
        # Their finalizers must not run here.
        forking.abandon((self._member, self._stand_ins, self._recovery))
        self._leave_host()
        self._detach("it runs in the process that this one was forked from")

    def _leave_host(self) -> None:
        self.host = self._recovery = None
        running_members.discard(self)

    def _detach(self, reason: str) -> list[MemberResources]:
        """Stop serving from the node, and return the resources that must still be closed."""
        resources = [self._member.resources] if self._member is not None else []
        if self._stand_ins is not None:
            resources += self._stand_ins.resources
        self._member = self.node = self._stand_ins = None
        self._tasks = {}
        self._ready = asyncio.Event()
        self._not_running_reason = reason
        self._on_change()
        return resources


running_members: weakref.WeakSet[EmbeddedMember] = weakref.WeakSet()
"""The embedded members that are running in this process."""


def _local_urls() -> set[str]:
    return {member.config.url for member in running_members}


@forking.after_fork
def _notify_after_fork() -> None:
    for member in list(running_members):
        member.after_fork()


async def _has_lost_files(resources: MemberResources) -> bool:
    try:
        if resources.memory is not None:
            await resources.memory.verify_files(resources.data_dir)
    except OSError as e:
        return isinstance(e, LostFileError)
    return False


async def _wait_until_joined(node: NodeDriver) -> None:
    """Wait up to `JOIN_TIMEOUT_S` for `node` to join, which requires all other members."""
    for _ in range(100):
        if node.membership.rejection_reason() is None:
            return
        await asyncio.sleep(JOIN_TIMEOUT_S / 100)
