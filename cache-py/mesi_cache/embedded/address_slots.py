"""Assignment of addresses to the worker processes that share a list of them.

Each address in the list is a *slot*. Every worker gets the whole list and claims the first free
slot. Each slot is a member and the home of some keys, so all slots must be served at all times,
regardless of the number of workers:

* If there are fewer workers than slots, or a worker has died, a running worker serves the vacant
  slot as a *stand-in*. The stand-in releases the slot when a new worker requests it.
* If there are more workers than slots, as during a reload, a new worker waits for an old one to
  exit. The old worker releases its port first, and its data directory within 5 s.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Any

import aiohttp

from mesi_cache.api.routes import CLUSTER_SECRET_HEADER, check_secret
from mesi_cache.config import Config, ConfigError
from mesi_cache.embedded.address_list import as_they_begin, put_away, was_here
from mesi_cache.node.member import Member, MemberResources, SlotInUseError, bind, open_member
from mesi_cache.vendor.nodekit.config.tls import TlsContexts
from mesi_cache.vendor.nodekit.http.request import Request
from mesi_cache.vendor.nodekit.http.routes import Route

log = logging.getLogger(__name__)

LOOK_AGAIN_S = 0.1
ASK_AGAIN_S = 0.5
ABSENT_S = 0.25  # A slot gets a stand-in after two consecutive checks find it vacant.
ROOM_PATH = "/peer/room"


async def take(places: Sequence[Config], within_s: float) -> MemberResources:
    """Open the first slot that is free or becomes free within `timeout_s`.

    Raises:
        SlotInUseError: All slots stayed in use.
        ConfigError: A slot cannot be opened for a reason that waiting does not fix.
    """
    loop = asyncio.get_running_loop()
    began = asked = loop.time()
    while True:
        for place in await asyncio.to_thread(as_they_begin, places):
            try:
                return await _open(place)
            except SlotInUseError as e:
                taken = e
        now = loop.time()
        if now >= began + within_s:
            raise taken
        if now >= asked:
            asked = now + ASK_AGAIN_S
            await asyncio.gather(*map(_ask_for, places))
        await asyncio.sleep(LOOK_AGAIN_S)


async def _open(place: Config) -> MemberResources:
    opening = asyncio.ensure_future(asyncio.to_thread(open_member, place))
    try:
        return await asyncio.shield(opening)
    except asyncio.CancelledError:
        opening.add_done_callback(_close_after_all)
        raise


def _close_after_all(opening: asyncio.Future[MemberResources]) -> None:
    """Release the resources that were opened for a caller that has been canceled."""
    if not opening.cancelled() and opening.exception() is None:
        opening.result().close()


async def _ask_for(place: Config) -> None:
    """Request `slot` from its current holder, which releases it only if it is a stand-in."""
    secret = (place.cluster_secret or b"").decode("latin-1")
    context = TlsContexts(place.tls).client if place.tls else True
    try:
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(ASK_AGAIN_S)) as http,
            http.post(
                place.url + ROOM_PATH, headers={CLUSTER_SECRET_HEADER: secret}, ssl=context
            ) as said,
        ):
            log.debug("%s responded to a release request with status %s", place.url, said.status)
    except (aiohttp.ClientError, OSError, TimeoutError) as e:
        log.debug("%s: %s", place.url, e)


class _StandIn:
    """A member that serves a vacant slot until a worker requests it."""

    def __init__(self, opened: MemberResources) -> None:
        self.opened = opened
        self.wanted = asyncio.Event()
        self._member: Member | None = None

    async def start(self) -> None:
        route = Route("POST", ROOM_PATH, self._give_way, "", None)
        self._member = await Member.start(
            self.opened,
            self.wanted.set,
            transition_log_level=logging.DEBUG,
            routes=[route],
            expect_replacement=True,
        )

    async def leave(self) -> None:
        if self._member is not None:
            await self._member.stop()

    def _give_way(self, call: Request) -> None:
        check_secret(call, self.opened.config.cluster_secret)
        self.wanted.set()
        call.respond(b'{"status":"ok"}')


class StandIns:
    """The stand-ins of one process.

    Args:
        slots: The configuration of each address in the list.
        config_for: Returns the configuration for an address that is not in the list.
        member: The member in this process's own slot.
    """

    def __init__(
        self, places: Sequence[Config], place_at: Callable[[str], Config], member: Member
    ) -> None:
        self._places = places
        self._place_at = place_at
        self._member = member
        self._members: dict[str, _StandIn] = {}
        self._parting: asyncio.Future[None] | None = None

    @property
    def opened(self) -> list[MemberResources]:
        """The resources that the stand-ins hold."""
        return [each.opened for each in self._members.values()]

    async def watch(self) -> None:
        """Start and stop stand-ins as slots become vacant or are requested, until canceled."""
        absent: set[str] = set()
        while True:
            await asyncio.sleep(ABSENT_S)
            members, changing = _members(self._member)
            former = self._former(members)
            for place in (*self._places, *former):
                url = place.url
                standing = self._members.get(url)
                if standing is not None:
                    if standing.wanted.is_set():
                        await self._part(standing)
                    elif place in former and not changing:
                        if url in members:
                            await self._member.node.change_members("leave", url, lost=False)
                        else:  # It has handed over its keys.
                            await self._part(standing)
                            await asyncio.to_thread(put_away, place)
                elif url in (
                    self._member.url,
                    *self._member.connected,
                ) or not await asyncio.to_thread(_is_free, place):
                    absent.discard(url)
                elif url not in absent:
                    absent.add(url)
                else:
                    absent.discard(url)
                    await self._stand_in(place)

    def _former(self, members: set[str]) -> list[Config]:
        """Return the members that are no longer in the list but have data on this machine."""
        listed = {place.url for place in self._places}.union(self._places[0].peers)
        left = sorted({*members, *self._members} - listed)
        places = [self._place_at(url.partition("://")[2]) for url in left]
        return [place for place in places if place.url in self._members or was_here(place)]

    async def _part(self, standing: _StandIn) -> None:
        del self._members[standing.opened.config.url]
        self._parting = asyncio.ensure_future(_close(standing))
        await asyncio.shield(self._parting)

    async def _stand_in(self, place: Config) -> None:
        try:
            today = await asyncio.to_thread(as_they_begin, self._places)
            begins = next((each for each in today if each.url == place.url), place)
            standing = _StandIn(await _open(begins))
        except ConfigError as e:
            log.debug("%s", e)  # Another process claimed the slot first.
            return
        self._members[place.url] = standing
        log.info("no process is serving %s: standing in until a worker claims it", place.url)
        await standing.start()

    async def stop(self) -> None:
        """Stop all stand-ins. The caller must still close their resources."""
        await asyncio.gather(*(each.leave() for each in self._members.values()))
        if self._parting is not None:
            await self._parting


async def _close(standing: _StandIn) -> None:
    try:
        await standing.leave()
    finally:
        await asyncio.to_thread(standing.opened.close)


def _members(member: Member) -> tuple[set[str], bool]:
    """Return the URLs of current and leaving members, and whether a change is in progress."""
    shown: Any = member.node.members()
    change = shown["change"]
    urls = {each["url"] for each in shown["members"]}
    return urls.union(change["leaving"] if change else ()), change is not None


def _is_free(place: Config) -> bool:
    try:
        bind(place.addr, "--addr").close()
    except ConfigError:
        return False
    return True
