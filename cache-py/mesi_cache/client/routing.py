"""The choice of the node that receives a request.

A key's *home* is the member that stores it. Any node can serve any key, but the home needs no
further network hop. The client therefore computes homes from the member list, which it refreshes in
the background. An outdated list only costs that hop.
"""

import logging
import math
from itertools import cycle, islice

import msgspec

from mesi_cache.core.placement import Placement
from mesi_cache.vendor.nodekit.client.errors import NodeError
from mesi_cache.vendor.nodekit.client.failover import Limits
from mesi_cache.vendor.nodekit.client.group import NodeGroup
from mesi_cache.vendor.nodekit.client.messages import Lane, Request, Response, Safety
from mesi_cache.vendor.nodekit.client.monitor import REFRESH_INTERVAL_S
from mesi_cache.vendor.nodekit.client.nodes import Health, Node

log = logging.getLogger(__name__)

UNSETTLED_REFRESH_INTERVAL_S = 1.0  # Used while a member is down or has failed a request.
AVOID_S = 1.0  # How long a home that may have failed receives no requests.
SLOW_RESPONSE_S = 1.0  # A response that takes longer may have waited for a failover.
BALANCER_ATTEMPTS = 8
_DISCOVERY_LIMITS = Limits(timeout_s=2.0, retry_s=0.0)


class _Member(msgspec.Struct):
    """An entry of `GET /members`."""

    url: str
    id: str | None
    name: str
    serving: bool


class _Backups(msgspec.Struct, frozen=True):
    view: int = 0  # 0 while the cluster keeps no backups.


class _MemberList(msgspec.Struct):
    members: list[_Member]
    backups: _Backups = _Backups()


_decode_members = msgspec.json.Decoder(_MemberList).decode


class HomeRouter:
    """A client's view of the members. Several threads may use it at the same time.

    Attributes:
        refresh_at_s: When the member list should be fetched again, on the transport's clock.
        is_refreshing: Whether a request for the member list is in flight.
        can_cancel: Whether the cluster had backups at the last refresh. `POST /cancel` needs them.
    """

    def __init__(self, group: NodeGroup, *, is_enabled: bool) -> None:
        self._group = group
        self._now = group.transport.now
        self._placement: Placement | None = None
        self._urls: dict[str, str] = {}  # Member name -> URL at which this client reaches it.
        self._avoid_until_s: dict[str, float] = {}  # By URL.
        self.refresh_at_s = -math.inf
        self.is_refreshing = False
        self.can_cancel = False
        self._is_enabled = is_enabled

    def home(self, key: str) -> str:
        """Return the member name of the key's home, or "" if the members are not known yet."""
        placement = self._placement
        return "" if placement is None else placement.home(key)

    def choose_url(self, key: str) -> str | None:
        """Return the URL that a request for `key` should try first, or None for any node."""
        placement = self._placement
        url = None if placement is None else self._urls.get(placement.home(key))
        if url in self._avoid_until_s and self._now() < self._avoid_until_s[url]:
            return None
        return url

    def paths_to(self, member: str) -> list[Node]:
        """Return the nodes to connect to, in turn, until one of them is `member`.

        If the member's URL is not known, the listed URLs are repeated, because a load balancer
        chooses another member for each connection.
        """
        nodes, url = self._group.nodes, self._urls.get(member)
        if url is not None and (node := nodes.find(url)) is not None:
            return [node]
        listed = [node for node in nodes.configured if node.health is Health.UP]
        return list(islice(cycle(listed), max(BALANCER_ATTEMPTS, len(listed))))

    def record_response(self, chosen_url: str | None, response: Response) -> None:
        """Avoid the nodes that may have failed, and refresh the members if due."""
        nodes = self._group.nodes
        nodes.preferred = nodes.find(response.url) or nodes.preferred
        if chosen_url is not None and response.url != chosen_url:
            self.avoid(chosen_url)
        # A write can wait at a healthy home for the failover of its backup. The client would then
        # send its next write to that backup, and wait for the same failure again.
        for node in nodes if response.received_s - response.sent_s > SLOW_RESPONSE_S else ():
            trusted_until_s = node.last_response_s + SLOW_RESPONSE_S
            if self._now() > max(trusted_until_s, self._avoid_until_s.get(node.url, -math.inf)):
                self.avoid(node.url)
                self.refresh_at_s = -math.inf
        self.refresh_if_due()

    def avoid(self, url: str) -> None:
        """Stop choosing a node for a while. It may be shutting down and about to disconnect."""
        now_s = self._now()
        self._avoid_until_s[url] = now_s + AVOID_S
        self.refresh_at_s = min(self.refresh_at_s, now_s + UNSETTLED_REFRESH_INTERVAL_S)

    def refresh_if_due(self) -> None:
        """Fetch the member list in the background, unless that was done recently."""
        now_s = self._now()
        if now_s >= self.refresh_at_s:
            self.refresh_at_s = now_s + UNSETTLED_REFRESH_INTERVAL_S
            self._group.transport.spawn(self._refresh())

    async def _refresh(self) -> None:
        self.is_refreshing = True
        try:
            response = await self._get("/members", None)
            member_list = _decode_members(response.body)
            members, self.can_cancel = member_list.members, member_list.backups.view > 0
            urls = await self._find_urls(members) if self._is_enabled else {}
        except (NodeError, msgspec.MsgspecError, UnicodeError) as error:
            log.debug("cannot fetch the member list: %s", error)
            return
        finally:
            self.is_refreshing = False
        names = sorted(member.name for member in members if member.serving)
        if names and (self._placement is None or self._placement.members != names):
            self._placement = Placement(names)
        self._urls = urls
        if len(names) == len(members):
            self.refresh_at_s = self._now() + REFRESH_INTERVAL_S

    async def _find_urls(self, members: list[_Member]) -> dict[str, str]:
        """Return the URL at which this client reaches each member, where that is known.

        The members' own URLs are used only if the application listed a current or former member.
        Otherwise the client is behind a proxy, a tunnel or NAT, where those URLs may lead to other
        machines.
        """
        configured = {_normalize(url): url for url in self._group.settings.urls}
        nodes = self._group.nodes
        if nodes.is_direct or any(_normalize(member.url) in configured for member in members):
            nodes.is_direct = True
            urls = {
                member.name: configured.get(_normalize(member.url), member.url)
                for member in members
            }
            nodes.update(urls.values(), is_complete=True)
            return urls
        if {member.name for member in members} == self._urls.keys():
            return self._urls
        urls_by_id = {}
        for url in self._group.settings.urls if len(configured) > 1 else ():
            response = await self._get("/status", url)
            urls_by_id[str(response.fields().get("id"))] = response.url
        return {
            member.name: urls_by_id[member.id]
            for member in members
            if member.id is not None and member.id in urls_by_id
        }

    async def _get(self, path: str, url: str | None) -> Response:
        # In a burst, this must not wait behind the calls that lack the member list.
        request = Request("GET", path, Safety.READ, prefer=url, lane=Lane.URGENT)
        return await self._group.send(request, _DISCOVERY_LIMITS)


def _normalize(url: str) -> str:
    return url.lower().replace("//localhost:", "//127.0.0.1:")
