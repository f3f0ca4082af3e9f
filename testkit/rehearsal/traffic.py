"""The shop's simulated visitors, which send a light and steady load and record what they see."""

import asyncio
import itertools
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from http.cookies import SimpleCookie
from random import Random
from typing import Final

from testkit.cluster import HttpClient, Reply
from testkit.fault_table.outages import Attempt
from testkit.history import History
from testkit.rehearsal.deployment.application import Site
from testkit.rehearsal.deployment.workspace import Workspace

# The pause between two visits. To save CPU time, it is short only for the current step's service.
FOCUSED_PAUSE_S: Final = 0.4
PAUSE_S: Final = 2.0
REQUEST_TIMEOUT_S: Final = 120.0  # Longer than the timeouts of all clients in the site.
RECOVERY_TIMEOUT_S: Final = 60.0
SESSION_COUNT: Final = 6  # Enough for most cache nodes to be the home of a session.


class PageError(Exception):
    """The site did not respond with status 200."""


@dataclass(eq=False)
class Visitor:
    """A simulated user that repeatedly visits one page of one site.

    Attributes:
        page: The name of the page.
        service: The service on which the page depends.
        site: The site that receives the requests.
        uses_proxy: Whether the site reaches that service through the proxy.
        visit: Sends the requests of one visit.
        attempts: The finished visits.
        turn: Held during each visit, and while the visitor is paused.
        wakeup: Ends the pause between two visits early.
    """

    page: str
    service: str
    site: Site
    uses_proxy: bool
    visit: Callable[[Site], Awaitable[None]]
    attempts: list[Attempt] = field(default_factory=list)
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    wakeup: asyncio.Event = field(default_factory=asyncio.Event)

    def __str__(self) -> str:
        return f"/{self.page} on the {self.site.route} site"

    def has_succeeded_since(self, time_s: float) -> bool:
        """Return whether the latest visit began after `time_s` and succeeded."""
        return any(last.start_s > time_s and not last.error for last in self.attempts[-1:])


class Traffic:
    """All visitors.

    Attributes:
        histories: The operations on each service. Carts and vouchers are registers, orders and
            mails are additions to a set, and a reservation returns a fencing token.
    """

    def __init__(self, workspace: Workspace, sites: Sequence[Site]) -> None:
        self._workspace = workspace
        self._sites = sites
        self._focus = ""
        self._numbers = itertools.count(1)  # Makes every written value unique.
        self._session_ids: dict[str, str] = {}  # By customer.
        self._customers = {
            "cache": [f"customer{number}" for number in range(SESSION_COUNT)],
            "secure": [site.route for site in sites],
        }
        self._rng = Random(0)
        self.histories: dict[str, History] = defaultdict(History)
        self.visitors = [Visitor("order", "queue", sites[1], True, self._order)]
        for site in sites:
            uses_proxy = site.route == "proxied"
            self.visitors += [
                Visitor("cart", "cache", site, False, self._change_cart),
                Visitor("voucher", "secure", site, uses_proxy, self._change_voucher),
                Visitor("reserve", "lock", site, uses_proxy, self._reserve),
                Visitor("mail", "queue", site, uses_proxy, self._mail),
            ]

    async def log_in(self) -> None:
        """Give each customer a new session with a known cart."""
        for customer in self._customers["cache"]:
            reply = await self._request(self._sites[0], "login")
            session_id = SimpleCookie(reply.headers["set-cookie"])["sessionid"].value
            self._session_ids[customer] = self._workspace.add_secret("a session ID", session_id)
        await self.write_all("cache")

    async def run(self, visitor: Visitor) -> None:
        """Repeat a visitor's visits until the task is canceled."""
        while True:
            async with visitor.turn:
                if visitor.site.is_serving:
                    await self._attempt(visitor)
            is_urgent = visitor.service == self._focus or not visitor.has_succeeded_since(0)
            with suppress(TimeoutError):
                await asyncio.wait_for(
                    visitor.wakeup.wait(), FOCUSED_PAUSE_S if is_urgent else PAUSE_S
                )
            visitor.wakeup.clear()

    def focus_on(self, service: str) -> None:
        """Make a service's visitors return more often, which measures its outages more exactly."""
        self._focus = service
        self._wake_visitors()

    def _wake_visitors(self) -> None:
        for visitor in self.visitors:
            visitor.wakeup.set()

    async def _attempt(self, visitor: Visitor) -> None:
        start_s, error = time.monotonic(), ""
        visitor.site.in_flight += 1
        try:
            await visitor.visit(visitor.site)
        except PageError as exception:
            error = str(exception)
        visitor.site.in_flight -= 1
        attempt = Attempt(start_s, time.monotonic(), error)
        is_repeat = any(error and error == last.error for last in visitor.attempts[-1:])
        visitor.attempts.append(attempt)
        if not attempt.is_good and not is_repeat:
            self._workspace.timeline.note(f"{visitor} took {attempt.end_s - start_s:.1f} s {error}")

    async def wait_for_success(self) -> None:
        """Wait until every visitor has made a new, successful visit."""
        start_s = time.monotonic()
        self._wake_visitors()
        while failing := [
            str(item) for item in self.visitors if not item.has_succeeded_since(start_s)
        ]:
            assert time.monotonic() < start_s + RECOVERY_TIMEOUT_S, f"no recovery of {failing}"
            await asyncio.sleep(0.1)

    @asynccontextmanager
    async def paused(self, service: str) -> AsyncIterator[None]:
        """Hold back a service's visitors, so that the contents of a backup are known exactly."""
        async with AsyncExitStack() as stack:
            for visitor in self.visitors:
                if visitor.service == service:
                    await stack.enter_async_context(visitor.turn)
            yield

    async def write_all(self, service: str) -> dict[str, int]:
        """Change every cart or every voucher, and return the new values by customer."""
        values = {customer: next(self._numbers) for customer in self._customers[service]}
        for customer, value in values.items():
            await self._access(self._sites[0], service, customer, value)
        return values

    @asynccontextmanager
    async def rolled_back(self, service: str, values: dict[str, int]) -> AsyncIterator[None]:
        """Record that a block restores a backup, which counts as a write of the earlier values."""
        history = self.histories[service]
        writes = [history.invoke("restore", "write", *item) for item in values.items()]
        yield
        for write in writes:
            history.ok(write)

    async def _change_cart(self, site: Site) -> None:
        await self._read_and_write(site, "cache", self._rng.choice(self._customers["cache"]))

    async def _change_voucher(self, site: Site) -> None:
        await self._read_and_write(site, "secure", site.route)

    async def _read_and_write(self, site: Site, service: str, customer: str) -> None:
        # Every write follows a read, so that it cannot hide the loss of the previous value.
        await self._access(site, service, customer, None)
        if self._rng.random() < 0.5:
            await self._access(site, service, customer, next(self._numbers))

    async def _access(self, site: Site, service: str, customer: str, value: int | None) -> None:
        page = "cart" if service == "cache" else "voucher"
        await self._record(
            site, service, "read" if value is None else "write", page, customer, value
        )

    async def _reserve(self, site: Site) -> None:
        await self._record(site, "lock", "acquire", "reserve")

    async def _order(self, site: Site) -> None:
        await self._record(site, "queue", "add", "order", value=next(self._numbers))

    async def _mail(self, site: Site) -> None:
        await self._record(site, "queue", "add", "mail", value=next(self._numbers))

    async def _record(
        self,
        site: Site,
        service: str,
        kind: str,
        page: str,
        customer: str = "",
        value: int | None = None,
    ) -> None:
        """Send a request as an operation of a history. After an error, its outcome is unknown."""
        history = self.histories[service]
        operation = history.invoke(site.route, kind, customer or page, value)
        reply = await self._request(site, page, customer, value)
        history.ok(operation, reply.json["result"])

    async def _request(
        self, site: Site, page: str, customer: str = "", value: int | None = None
    ) -> Reply:
        path = f"/{page}?customer={customer}"
        headers = {"Cookie": f"sessionid={self._session_ids[customer]}"} if page == "cart" else {}
        async with HttpClient(
            "127.0.0.1", site.port, headers=headers, timeout_s=REQUEST_TIMEOUT_S
        ) as client:
            reply = await (client.get(path) if value is None else client.post(path, value))
        if not isinstance(reply, Reply):
            raise PageError(reply.reason)
        if reply.status != 200:
            raise PageError(f"{reply.status} {reply.text[:300]}")
        return reply
