"""Startup and shutdown of a member inside another program.

The member belongs to the event loop that starts it (see `host_loop.py`) and claims one of the
configured addresses (see `address_slots.py`). If no address is free, it keeps trying in the
background, and calls wait for it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, TypeVar

from mesi_cache.config import Config, ConfigError
from mesi_cache.core.step import Unavailable
from mesi_cache.embedded.address_slots import StandIns, take
from mesi_cache.embedded.host_loop import HostLoop, hosts
from mesi_cache.errors import CacheUnavailable, NotRunning
from mesi_cache.node import NodeDriver
from mesi_cache.node.member import Member, MemberResources, SlotInUseError

log = logging.getLogger(__name__)

TAKE_ONLY_PLACE_S = 25.0  # gunicorn kills a worker that is not serving after 30 s.
TAKE_PLACE_S = 0.5  # uvicorn stops the old worker only after the new one has started.
USUAL_S = 6.0  # Log a warning after waiting this long for a slot.
LET_IN_S = 3.0
ARRIVE_S = 4.0  # How long a call waits for a slot. Matches the core's call timeout.

T = TypeVar("T")


class EmbeddedMember:
    """The lifecycle of the member behind a `CacheNode`.

    Args:
        slots: The configuration of each address that the member may claim.
        config_for: Returns the configuration for any address. None unless workers share a list.
        on_change: Called when the node becomes available or unavailable.
    """

    def __init__(
        self,
        places: Sequence[Config],
        place_at: Callable[[str], Config] | None,
        changed: Callable[[], None],
    ) -> None:
        self.node: NodeDriver | None = None
        self.host: HostLoop | None = None
        self._places = places
        self._place_at = place_at
        self._changed = changed
        self._opened: MemberResources | None = None
        self._member: Member | None = None
        self._stand_ins: StandIns | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._arrived = asyncio.Event()
        self.halted = False
        self._why_not = "it has not been started"
        self._was_started = False  # Use before the first start is a programming error.
        self._of_parent: list[MemberResources] = []

    @property
    def config(self) -> Config:
        """The configuration of the claimed slot, or else of the first one."""
        return self._opened.config if self._opened is not None else self._places[0]

    # --- Startup ---

    async def start(self) -> None:
        """Claim a slot and start serving. Raise `ConfigError` if that is impossible."""
        if self.host is not None:
            raise RuntimeError("this node has already been started")
        self.host, self._was_started = HostLoop(), True
        several = len(self._places) > 1
        # Do not wait for slots that other nodes in this same process hold.
        ours = {each.config.url for each in hosts if isinstance(each, EmbeddedMember)}
        here = ours.issuperset(place.url for place in self._places)
        within_s = 0.0 if here else TAKE_PLACE_S if several else TAKE_ONLY_PLACE_S
        try:
            await self._serve(await take(self._places, within_s))
        except SlotInUseError:
            if here or not several:
                self.host = None
                raise
            self._why_not = "no address is free: list one address for each process"
            self._begin(self._seek())
        except BaseException:
            self.host = None
            raise
        hosts.add(self)

    async def _seek(self) -> None:
        try:
            try:
                opened = await take(self._places, USUAL_S)
            except SlotInUseError:
                log.warning("cache node: %s", self._why_not)
                opened = await take(self._places, float("inf"))
            await self._serve(opened)
        except ConfigError as e:
            log.exception("the cache node cannot start")
            self._why_not = str(e)
            self._tasks.clear()  # Make calls fail instead of waiting.

    async def _serve(self, opened: MemberResources) -> None:
        try:
            # Keep line transitions out of the host program's INFO log.
            shared = self._place_at is not None
            member = await Member.start(
                opened, self._halt, transition_log_level=logging.DEBUG, expect_replacement=shared
            )
        except BaseException:
            await asyncio.to_thread(opened.close)
            raise
        await _let_in(member)
        self._opened, self._member, self.node = opened, member, member.node
        self.halted = False
        self._arrived.set()
        self._changed()
        if self._place_at is not None:
            self._stand_ins = StandIns(self._places, self._place_at, member)
            self._begin(self._stand_ins.watch())

    def _begin(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        task.add_done_callback(_complain)
        self._tasks.append(task)

    # --- Access to the node ---

    def running(self) -> NodeDriver:
        """Return the node.

        Raises:
            RuntimeError: The node is not running.
            CacheUnavailable: The node has halted after a storage error.
        """
        if self.halted:
            raise CacheUnavailable(Unavailable(True, "The data directory failed"), self.config.url)
        if self.node is None:
            why = f"this node is not running: use it inside `async with` ({self._why_not})"
            raise NotRunning(why) if self._was_started else RuntimeError(why)
        return self.node

    async def arrived(self) -> NodeDriver:
        """Return the node like `require_node`, but first wait for a slot if necessary."""
        if self.node is None and self._tasks:
            try:
                async with asyncio.timeout(ARRIVE_S):
                    await self._arrived.wait()
            except TimeoutError:
                raise CacheUnavailable(Unavailable(True, self._why_not), self.config.url) from None
        return self.running()

    def here(self) -> NodeDriver | None:
        """Return the node if the caller can use it directly, or None. This is the fast path."""
        host = self.host
        return None if host is None or self.halted or not host.is_here() else self.node

    def is_here(self) -> bool:
        """Return whether the caller is on the node's loop. Raise `NotRunning` if that has ended."""
        if self.host is None or self.host.is_here():
            return True
        if self.host.has_ended():
            raise NotRunning("the event loop that this node was started on has ended")
        return False

    async def call(self, work: Callable[..., Coroutine[Any, Any, T]], *arguments: Any) -> T:
        """Run `function` on the node's event loop, on behalf of a caller on another loop."""
        if self.host is None:
            raise NotRunning(self._why_not)
        try:
            return await self.host.call(work, *arguments)
        except TimeoutError:
            blocked = Unavailable(False, "The event loop that this node runs on is blocked")
            raise CacheUnavailable(blocked, self.config.url) from None

    def _halt(self) -> None:
        """Stop serving after a storage error, as if the process had crashed."""
        log.error("the cache node has stopped: its data directory failed")
        self.halted = True
        self._changed()

    # --- Shutdown ---

    async def stop(self) -> None:
        """Evict all lines, save logged writes and release the port, within 5 s."""
        host = self.host
        if host is None:
            return
        if not host.is_here() and not host.has_ended():
            await host.call(self.stop)
            return
        member, stand_ins, tasks = self._member, self._stand_ins, self._tasks
        opened = self._leave("it has been stopped")
        try:
            if host.has_ended():
                log.warning(
                    "the event loop ended before the cache node was stopped: other nodes will "
                    "wait for its leases"
                )
                return
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            leaving = [each.stop() for each in (member, stand_ins) if each is not None]
            await asyncio.gather(*leaving)
        finally:
            for each in opened:
                await asyncio.to_thread(each.close)

    def forked(self) -> None:
        """Detach from the node, which keeps running in the parent process."""
        self._of_parent = self._leave("it runs in the process that this one was forked from")
        for opened in self._of_parent:  # SQLite files must not be closed in a child.
            opened.listener.close()  # Otherwise the child would keep the port bound.
            opened.data_dir.close()

    def _leave(self, why: str) -> list[MemberResources]:
        """Stop serving from the node, and return the resources that must still be closed."""
        opened = [self._opened] if self._opened is not None else []
        if self._stand_ins is not None:
            opened += self._stand_ins.opened
        self._opened = self._member = self.node = self.host = self._stand_ins = None
        self._tasks = []
        self._arrived = asyncio.Event()
        self._why_not = why
        self._changed()
        hosts.discard(self)
        return opened


async def _let_in(member: Member) -> None:
    """Wait for a new address to join the cluster, which requires all other members."""
    for _ in range(100):
        if member.node.membership.rejection_reason() is None:
            return
        await asyncio.sleep(LET_IN_S / 100)


def _complain(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        log.error("the cache node has stopped managing its addresses", exc_info=error)
