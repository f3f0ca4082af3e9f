"""Assignment of addresses to the worker processes that share a list of them.

Each address in the list is a *slot*. Every worker gets the whole list and claims the first free
slot. Each slot is a cluster member that stores some keys, so all slots must be served at all times,
regardless of the number of workers:

* If there are fewer workers than slots, or a worker has died, a running worker serves the vacant
  slot as a *stand-in*. The stand-in releases the slot when a new worker requests it.
* If there are more workers than slots, as during a reload, a new worker waits for an old one to
  exit. The old worker releases its port first, and its data directory within 5 s.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import closing, suppress

import aiohttp

from mesi_cache.api.member import Member, SlotInUseError, open_member
from mesi_cache.api.routes import check_secret
from mesi_cache.config import Config, ConfigError
from mesi_cache.embedded.address_list import (
    archive_data_dir,
    has_left,
    has_local_data,
    startup_configs,
)
from mesi_cache.embedded.background_start import HostedMember
from mesi_cache.embedded.fork_guard import close_resources, delaying_forks, open_resources
from mesi_cache.embedded.slot_check import SlotCheck
from mesi_cache.node.lifecycle.resources import MemberResources
from mesi_cache.transport.peers import LINK_PATH, LINK_SERVICE
from mesi_cache.vendor.nodekit.config.tls import TlsContexts
from mesi_cache.vendor.nodekit.http.request import Request
from mesi_cache.vendor.nodekit.http.routes import Route
from mesi_cache.vendor.nodekit.peers.connections import LINK_ERRORS
from mesi_cache.vendor.nodekit.peers.resolver import new_session
from mesi_cache.vendor.nodekit.peers.secret_headers import secret_headers_for
from mesi_cache.vendor.nodekit.system.process import bind
from mesi_cache.vendor.nodekit.system.threads import run_in_thread

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.1
RELEASE_RETRY_S = 0.5
VACANCY_CHECK_S = 0.25  # A slot gets a stand-in after two consecutive checks find it vacant.
RELEASE_PATH = "/peer/room"


async def claim_slot(
    slots: Sequence[Config], check: SlotCheck, timeout_s: float
) -> MemberResources:
    """Open the first slot that is free or becomes free within `timeout_s`.

    Raises:
        SlotInUseError: All usable slots stayed in use.
        ConfigError: No slot can be opened, for reasons that waiting does not fix.
    """
    loop = asyncio.get_running_loop()
    started_at = next_request_at = loop.time()
    unusable_urls: set[str] = set()
    while True:
        await run_in_thread(check.run)  # The members can change while this process waits.
        errors: list[ConfigError] = []
        for slot in await run_in_thread(_prepare_slots, slots):
            try:
                return await _open(slot)
            except ConfigError as e:
                errors.append(e)
                is_unusable = not isinstance(e, SlotInUseError)
                if is_unusable and len(slots) > 1 and slot.url not in unusable_urls:
                    unusable_urls.add(slot.url)
                    log.warning("cannot use the address %s: %s", slot.url, e)
        in_use = [error for error in errors if isinstance(error, SlotInUseError)]
        if not in_use:
            raise errors[0]
        now = loop.time()
        if now >= started_at + timeout_s:
            raise in_use[-1]
        if now >= next_request_at:
            next_request_at = now + RELEASE_RETRY_S
            await asyncio.gather(*map(_request_release, slots))
        await asyncio.sleep(POLL_INTERVAL_S)


def _prepare_slots(slots: Sequence[Config]) -> list[Config]:
    """Return `startup_configs`, after archiving the directories of members that have left.

    Such a directory remains if the program stopped right after the member's handover.
    """
    for slot in filter(has_left, slots if len(slots) > 1 else ()):
        # Holding the port keeps other processes out. Opening the slot reports a lasting failure.
        with suppress(ConfigError, OSError), delaying_forks(), closing(bind(slot.addr, "--addr")):
            if has_left(slot):
                archive_data_dir(slot)
    return startup_configs(slots)


async def _open(slot: Config) -> MemberResources:
    """Open `slot` in a thread. If the caller is canceled, close the slot once it has opened."""
    # A slot that is in use is normal, but Sentry reports every task that ends with an exception.
    # The opening is therefore a plain future.
    opening = run_in_thread(_open_resources, slot)
    try:
        return await asyncio.shield(opening)
    except asyncio.CancelledError:
        opening.add_done_callback(_close_abandoned)
        raise


def _open_resources(slot: Config) -> MemberResources:
    with delaying_forks():
        resources = open_member(slot, is_embedded=True)
        open_resources.add(resources)
    return resources


def _close_abandoned(opening: asyncio.Future[MemberResources]) -> None:
    """Release the resources that were opened for a caller that has been canceled."""
    if not opening.cancelled() and opening.exception() is None:
        close_resources(opening.result())


async def _request_release(slot: Config) -> None:
    """Request `slot` from its current holder, which releases it only if it is a stand-in."""
    secret, context = slot.cluster_secret, TlsContexts(slot.tls).client if slot.tls else None
    try:
        headers = await secret_headers_for(slot.url, LINK_SERVICE, LINK_PATH, secret, context)
        async with (
            new_session(context, timeout=aiohttp.ClientTimeout(RELEASE_RETRY_S)) as session,
            session.post(slot.url + RELEASE_PATH, headers=headers) as response,
        ):
            log.debug("%s responded to a release request with status %s", slot.url, response.status)
    except (aiohttp.ClientError, *LINK_ERRORS) as e:
        log.debug("%s: %s", slot.url, e)


class _StandIn(HostedMember):
    """A member that serves a vacant slot until a worker requests it."""

    def __init__(self, resources: MemberResources, hosted_by: str) -> None:
        self.release_requested = asyncio.Event()
        super().__init__(
            resources,
            self.release_requested.set,
            routes=[Route("POST", RELEASE_PATH, self._handle_release, "", None)],
            expect_replacement=True,
            hosted_by=hosted_by,
        )

    def _handle_release(self, request: Request) -> None:
        check_secret(request, self.resources.config.cluster_secret)
        self.release_requested.set()
        request.respond(b'{"status":"ok"}')


class StandIns:
    """The stand-ins of one process.

    Args:
        slots: The configuration of each address in the list.
        config_for: Returns the configuration for an address that is not in the list.
        member: The member in this process's own slot.
    """

    def __init__(
        self, slots: Sequence[Config], config_for: Callable[[str], Config], member: Member
    ) -> None:
        self._slots = slots
        self._config_for = config_for
        self._member = member
        self._by_url: dict[str, _StandIn] = {}
        self._releasing: asyncio.Future[None] | None = None
        self._vacant_urls: set[str] = set()  # The slots that the previous check found vacant.
        self._errors: dict[str, str] = {}  # URL -> its latest error, which has been logged.
        self._has_warned = False  # Whether the risk of the current stand-ins has been logged.

    @property
    def resources(self) -> list[MemberResources]:
        """The resources that the stand-ins hold."""
        return [stand_in.resources for stand_in in self._by_url.values()]

    async def watch(self) -> None:
        """Start and stop stand-ins as slots become vacant or are requested, until canceled."""
        while True:
            await asyncio.sleep(VACANCY_CHECK_S)
            self._warn_about_shared_process()
            removed_slots = self._removed_slots(_member_urls(self._member)[0])
            for slot in (*self._slots, *removed_slots):
                try:
                    await self._check_slot(slot, is_removed=slot in removed_slots)
                except (ConfigError, OSError) as e:  # An unusable slot must not affect the others.
                    if self._errors.get(slot.url) != repr(e):
                        self._errors[slot.url] = repr(e)
                        log.warning("cannot stand in for %s, will retry: %s", slot.url, e)

    async def _check_slot(self, slot: Config, *, is_removed: bool) -> None:
        url = slot.url
        stand_in = self._by_url.get(url)
        if stand_in is None:
            if not await self._is_vacant(slot):
                self._vacant_urls.discard(url)
            elif url not in self._vacant_urls:
                self._vacant_urls.add(url)
            else:
                self._vacant_urls.discard(url)
                await self._start_stand_in(slot)
        elif stand_in.release_requested.is_set():
            await self._release(stand_in)
        elif is_removed and self._member.node is not None:
            member_urls, is_change_in_progress = _member_urls(self._member)
            if is_change_in_progress:
                return
            if url in member_urls:
                await self._member.node.membership.request_change("leave", url, lost=False)
            else:  # It has handed over its keys.
                await self._release(stand_in)
                await run_in_thread(archive_data_dir, slot)

    def _warn_about_shared_process(self) -> None:
        """Log once that other processes depend on this one, because it has several votes."""
        own_urls = {self._member.url, *self._by_url}
        if not self._by_url:
            self._has_warned = False
        elif not self._has_warned and self._member.node and self._member.connected - own_urls:
            for warning in self._member.node.membership.shared_process_warnings():
                self._has_warned = True
                log.warning("%s", warning)

    async def _is_vacant(self, slot: Config) -> bool:
        """Return whether no process is serving `slot` or holding its port."""
        if slot.url == self._member.url or slot.url in self._member.connected:
            return False
        return await run_in_thread(_is_port_free, slot)

    def _removed_slots(self, member_urls: set[str]) -> list[Config]:
        """Return the slots that were removed from the list but still have data on this machine."""
        listed = {slot.url for slot in self._slots}.union(self._slots[0].peers)
        unlisted = sorted({*member_urls, *self._by_url} - listed)
        slots = [self._config_for(url.partition("://")[2]) for url in unlisted]
        return [slot for slot in slots if slot.url in self._by_url or has_local_data(slot)]

    async def _release(self, stand_in: _StandIn) -> None:
        del self._by_url[stand_in.url]
        self._releasing = asyncio.ensure_future(_close(stand_in))
        await asyncio.shield(self._releasing)

    async def _start_stand_in(self, slot: Config) -> None:
        try:
            configs = await run_in_thread(_prepare_slots, self._slots)
            config = next((candidate for candidate in configs if candidate.url == slot.url), slot)
            resources = await _open(config)
        except SlotInUseError as e:
            log.debug("%s", e)  # Another process claimed the slot first.
            return
        try:
            stand_in = self._by_url[slot.url] = _StandIn(resources, self._member.url)
        except Exception:  # A certificate or the tokens file has become unreadable.
            await run_in_thread(close_resources, resources)
            raise
        log.info("no process is serving %s: standing in until a worker claims it", slot.url)
        try:
            await stand_in.launch()
        except Exception:
            await self._release(stand_in)
            raise

    async def stop(self) -> None:
        """Stop all stand-ins. The caller must still close their resources."""
        await asyncio.gather(*(stand_in.stop() for stand_in in self._by_url.values()))
        if self._releasing is not None:
            await asyncio.wait((self._releasing,))


async def _close(stand_in: _StandIn) -> None:
    try:
        await stand_in.stop()
    finally:
        await run_in_thread(close_resources, stand_in.resources)


def _member_urls(member: Member) -> tuple[set[str], bool]:
    """Return the URLs of current and leaving members, and whether a change is in progress."""
    if member.node is None:
        return set(), False
    description = member.node.membership.describe()
    change = description.change
    urls = {entry.url for entry in description.members}
    return urls.union(change.leaving if change else ()), change is not None


def _is_port_free(slot: Config) -> bool:
    """Return whether the port of `slot` can be bound."""
    try:
        with delaying_forks():
            bind(slot.addr, "--addr").close()
    except ConfigError:
        return False
    return True
