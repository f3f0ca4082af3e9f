"""Which address a process serves, when several share a list of them.

Each worker of a program is given the addresses of all, and takes the first that is free. Members
are fixed, and each is the home of its share of the keys, so every address has to be served all the
time, however many workers there are:

* An address that nobody serves is served by a worker that has one already (StandIns): when there
  are fewer workers than addresses, or one has died. Who comes for it asks for it, and gets it.
* When there are more (servers that reload start the new workers beside the old ones), the new one
  waits for an old one to leave: first its port, then, within 5 s, its data directory.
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
ABSENT_S = 0.25  # who serves an address must have been absent for between one and two of these
ROOM_PATH = "/peer/room"


async def take(places: Sequence[Config], within_s: float) -> MemberResources:
    """The first of `places` that is free or gets free. Raises PlaceTaken if none does, ConfigError
    for what waiting does not help."""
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
    """Whoever started it has gone meanwhile."""
    if not opening.cancelled() and opening.exception() is None:
        opening.result().close()


async def _ask_for(place: Config) -> None:
    """If somebody only stands in there, it leaves."""
    secret = (place.cluster_secret or b"").decode("latin-1")
    context = TlsContexts(place.tls).client if place.tls else True
    try:
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(ASK_AGAIN_S)) as http,
            http.post(
                place.url + ROOM_PATH, headers={CLUSTER_SECRET_HEADER: secret}, ssl=context
            ) as said,
        ):
            log.debug("%s: %s to a request for its place", place.url, said.status)
    except (aiohttp.ClientError, OSError, TimeoutError) as e:
        log.debug("%s: %s", place.url, e)


class _StandIn:
    """A member for an address that is another process's by right."""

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
    """Those of one process, which serves an address of its own as `member`. `place_at` says what
    a member at another address would be."""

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
        """What they hold."""
        return [each.opened for each in self._members.values()]

    async def watch(self) -> None:
        """For as long as the process serves."""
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
                        else:  # it has handed over its keys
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
        """Members whose addresses are not on the list any more, with data on this machine."""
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
            log.debug("%s", e)  # somebody was quicker
            return
        self._members[place.url] = standing
        log.info("nobody serves %s: this process does until somebody comes", place.url)
        await standing.start()

    async def stop(self) -> None:
        """All leave; what they hold is still to be closed."""
        await asyncio.gather(*(each.leave() for each in self._members.values()))
        if self._parting is not None:
            await self._parting


async def _close(standing: _StandIn) -> None:
    try:
        await standing.leave()
    finally:
        await asyncio.to_thread(standing.opened.close)


def _members(member: Member) -> tuple[set[str], bool]:
    """The addresses of the cluster's members, also of those who are leaving, and whether one
    is."""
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
