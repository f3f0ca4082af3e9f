"""The I/O side of membership changes.

The core decides what must be stored, read or sent (`Step.adopt`, `Step.hand_over` and
`Step.take_over`). This module does that work in background tasks and reports back to the core. It
also forwards operators' join and leave requests to the coordinator.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Any, Literal, Protocol

import aiohttp
import msgspec
from msgspec.structs import replace

from mesi_cache.api.routes import CLUSTER_SECRET, PEER_JOIN, PEER_NAME
from mesi_cache.config import Config
from mesi_cache.core.machine import Machine
from mesi_cache.core.membership.members import Members
from mesi_cache.core.messages import (
    MemberList,
    PageRequest,
    PageResponse,
    RecordRequest,
    RecordResponse,
)
from mesi_cache.core.placement import Placement
from mesi_cache.core.step import Step
from mesi_cache.node.queries import Replies
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.members_file import StoredMembership, is_initial_member
from mesi_cache.storage.store import StoreUnavailableError
from mesi_cache.transport.peers import Hello, Peers
from mesi_cache.transport.wire import AskChange, TellChange, Wire

log = logging.getLogger(__name__)

ASK_S = 4.0
JOIN_AGAIN_S = 0.5
LOOK_S = 0.05  # While waiting for a connection.
FAREWELL_S = 5.0  # How long a departed member can still poll for the final list.
SAME, BEGUN, BUSY = 200, 202, 409

Answer = tuple[int, dict[str, object]]


class Driver(Protocol):
    """The part of the node that `MembershipChanges` depends on."""

    def step(self) -> Step:
        """Create an empty step at the current time."""

    def carry_out(self, step: Step) -> None:
        """Execute the effects of `step`."""

    def forget_what_waits(self) -> None:
        """Discard all messages that were decided earlier and have not been sent yet."""

    def load_here(self, keys: Sequence[str]) -> None:
        """Load `keys` from this node's own main memory."""

    def on_conflict(self, reason: str) -> None:
        """Stop serving clients because of a configuration conflict."""

    def halt(self) -> None:
        """Stop the node after a fatal error."""


class MembershipChanges:
    """The background work of joining, leaving and handing over keys."""

    def __init__(
        self, config: Config, machine: Machine, memory: MainMemory, driver: Driver
    ) -> None:
        self._config = config
        self._machine = machine
        self._memory = memory
        self._driver = driver
        self._peers: Peers | None = None
        self._cluster = memory.members_file.state.cluster
        self._adopting: Members | None = None
        self._adoption: asyncio.Task[None] | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._loads: set[asyncio.Task[None]] = set()
        self._replies = Replies[TellChange]()
        self._let_in_by = ""  # ID of the cluster that sent us a member list.
        self._loss: asyncio.Task[None] | None = None
        # A data directory without known peers may replace a lost one. Grant nothing until every
        # peer has been dialed.
        self.looking = not memory.members_file.state.met and bool(config.peers)
        self._grants_from_ms = machine.directory.grants_from_ms
        if self.looking:
            machine.directory.pause_grants()

    def start(self, peers: Peers) -> None:
        """Connect to the stored members, and start joining if `--join` was given."""
        self._peers = peers
        peers.met = {**self._memory.members_file.state.met}
        self._introduce(self._machine.membership.members)
        if self._config.join and not self._cluster:
            self._spawn(self._ask_to_join())
        if self.looking:
            self._spawn(self._look_around())

    async def stop(self) -> None:
        """Cancel all background tasks."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    # --- Peers and identity ---

    @property
    def _me(self) -> str:
        return self._machine.settings.me

    def _introduce(self, members: Members, also: Iterable[str] = ()) -> None:
        peers, kept = self._link(), self._memory.members_file.state
        others = sorted({*members.names, *members.participants, *also} - {self._me})
        peers.me.cluster = self._cluster
        known = kept.places | peers.places  # Includes members that are leaving.
        places = {name: known.get(name, name) for name in others}
        peers.connect(places, self._config.dial, self._config.peers)

    def refusal(self) -> str | None:
        """Return why this node cannot serve clients as a member, or None if it can."""
        members = self._machine.membership.members
        if self._me in members.names and members.version:
            return None
        if not self._cluster:
            return f"Waiting to join through {', '.join(self._config.join)}"
        return "This node has left the cluster"

    def on_up(self, hello: Hello) -> None:
        """Send the member list to a newly connected peer, and check for a lost disk."""
        self._link().send(hello.name, MemberList(self._machine.membership.members))
        if hello.known and self.may_know_more(hello.name):
            self._loss = self._loss or self._spawn(self._begin_after_a_loss(hello))
            self._spawn(self._meet_after(self._loss, hello))
        elif hello.name not in self._link().met:
            self._meet(hello)

    def may_know_more(self, name: str) -> bool:
        """Return whether member `name` may know an incarnation that this disk has no record of.

        Only initial members keep their name after losing their disk.
        """
        return name not in self._link().met and is_initial_member(self._me)

    async def _meet_after(self, loss: asyncio.Task[None], hello: Hello) -> None:
        await loss  # Store the version floor first, because known peers are not checked again.
        self._meet(hello)

    def _meet(self, hello: Hello) -> None:
        first = {hello.name: hello.incarnation}
        self._link().met |= first
        self._remember(lambda kept: replace(kept, met={**first, **kept.met}))

    def _remember(self, change: Callable[[StoredMembership], StoredMembership]) -> None:
        self._spawn(self._try_to_remember(change))

    async def _try_to_remember(
        self, change: Callable[[StoredMembership], StoredMembership]
    ) -> None:
        try:
            await self._memory.update_membership(change)
        except OSError as e:  # Harmless: peers send this information again.
            log.warning("cannot store the members' addresses: %s", e.strerror or e)

    def on_moved(self, name: str, at: str) -> None:
        """Store the new address of a member."""
        log.info("%s has moved to %s", self._machine.names.get(name, name), at)
        self._remember(lambda kept: replace(kept, places={**kept.places, name: at}))

    async def _look_around(self) -> None:
        """Resume grants once all peers were dialed. They may report a lost disk or a new list."""
        await self._link().looked_around.wait()
        if self._loss is not None:
            await self._loss
        self.looking = False
        step = self._driver.step()
        # A partitioned member may still hold copies that were granted before the disk was lost.
        wait_ms = self._config.lease_ms if self._loss is not None else 0
        self._machine.directory.resume_grants(
            step, max(self._grants_from_ms, step.now_ms + wait_ms)
        )
        self._driver.carry_out(step)

    async def _begin_after_a_loss(self, hello: Hello) -> None:
        log.warning(
            "this data directory is new, but %s knows this node: the values that it was the home "
            "of are lost, unless --store is external",
            hello.node_id,
        )
        await self._memory.set_version_floor(int(time.time() * 1000))

    # --- Effects requested by the core ---

    def carry_out(self, step: Step) -> None:
        """Start background tasks for the membership effects of `step`."""
        if step.adopt is not None and self._is_next(step.adopt):
            self._adopting = step.adopt
            self._adoption = self._spawn(self._adopt(step.adopt))
        for target, ask in step.hand_over:
            self._spawn(self._hand_over(target, ask))
        for source, page in step.take_over:
            self._spawn(self._take_over(source, page))

    def _is_next(self, members: Members) -> bool:
        known = self._adopting or self._machine.membership.members
        return members.version > known.version

    async def _adopt(self, members: Members) -> None:
        """Store the member list durably, and then switch to it."""
        memory, machine = self._memory, self._machine
        old = machine.membership.members
        begins = machine.needs_new_epoch(members)
        if begins and self._me in old.names:
            # Delete leftovers from earlier lists. They are stale, and those keys may now return.
            mine = Placement(list(old.names))
            await memory.keep_only(lambda key: mine.home(key) == self._me)
        if members.lost:
            await memory.set_version_floor(int(time.time() * 1000))
        cluster = self._cluster or self._let_in_by
        await memory.update_membership(lambda kept: kept.with_members(members, cluster))
        epoch = await memory.next_epoch() if begins else memory.epoch
        # There is no await below, so the switch is atomic.
        self._adopting, self._cluster = None, cluster
        step = self._driver.step()
        if begins:
            for task in self._loads:
                task.cancel()
            memory.cancel_loads()
            self._driver.forget_what_waits()
            self._link().begin_again(epoch)
        machine.adopt(step, members, epoch)
        self._introduce(members, old.participants)  # Notify departed members too.
        self._driver.carry_out(step)
        self._tell(old, members)
        if not members.previous:
            self._spawn(self._clean_up(members))

    def on_list(self, hello: Hello, members: Members) -> None:
        """Note the sender's cluster while joining, and detect conflicting member lists."""
        if not self._cluster:
            self._let_in_by = hello.cluster
        ours = self._machine.membership.members
        if members.version == ours.version and members.previous != ours.previous:
            self._driver.on_conflict(
                "Several nodes accepted writes before --peers was corrected: stop all nodes, and "
                "empty all data directories except one"
            )

    def _tell(self, old: Members, members: Members) -> None:
        names = self._machine.names
        for name in sorted({*members.names} - {*old.names}):
            log.info("%s is joining (member list %d)", names.get(name, name), members.version)
        for name in sorted({*old.names} - {*members.names}):
            log.info("%s is leaving (member list %d)", names.get(name, name), members.version)
        if not members.previous:
            log.info("handover complete (member list %d)", members.version)

    async def _clean_up(self, members: Members) -> None:
        """After a change, disconnect departed members and delete the keys that moved away."""
        await asyncio.sleep(FAREWELL_S)
        if self._machine.membership.members == members and self._adopting is None:
            self._introduce(members)
            await self._memory.keep_only(lambda key: self._machine.placement.home(key) == self._me)

    async def _hand_over(self, target: str, ask: RecordRequest | PageRequest) -> None:
        if isinstance(ask, RecordRequest):
            record = await self._memory.peek(ask.key)
            if isinstance(record, StoreUnavailableError):
                return  # The new home will retry.
            self._link().send(target, RecordResponse(ask.version, ask.key, record))
            return
        home = self._machine.placement.home
        rows, after = await self._memory.page(ask.after, lambda key: home(key) == target)
        self._link().send(target, PageResponse(ask.version, ask.after, rows, after))

    async def _take_over(self, source: str, page: PageResponse) -> None:
        await self._memory.import_page(page.rows)
        if page.next is None:
            await self._memory.update_membership(
                lambda kept: replace(kept, taken=[*kept.taken, source])
            )
        step = self._driver.step()
        self._machine.page_stored(step, source, page)
        self._driver.carry_out(step)

    def load(self, keys: Sequence[str]) -> list[str]:
        """Return the keys that local main memory can load.

        The other keys may still be at their old home, and are loaded in background tasks.
        """
        membership = self._machine.membership
        if not membership.pending_sources:
            return list(keys)
        away = [key for key in keys if membership.old_home_of(key) is not None]
        for key in away:
            self._loads.add(self._spawn(self._find(key)))
        return [key for key in keys if key not in away]

    async def _find(self, key: str) -> None:
        if await self._memory.has(key):
            self._driver.load_here([key])
            return
        step = self._driver.step()
        self._machine.fetch_from_old_home(step, key)
        self._driver.carry_out(step)

    # --- Operator requests ---

    def shown(self) -> dict[str, object]:
        """Return the body of `GET /members`."""
        membership, connected = self._machine.membership, self._link().connected
        members, names = membership.members, self._machine.names
        places = {**self._memory.members_file.state.places, self._me: self._config.url}
        change = None
        if members.previous:
            change = {
                "joining": [places.get(n, n) for n in members.names if n not in members.previous],
                "leaving": [places.get(n, n) for n in members.previous if n not in members.names],
                "waits_for": [places.get(n, n) for n in membership.pending_sources],
            }
        return {
            "version": members.version,
            "members": [
                {
                    "id": names.get(name),
                    "url": places.get(name, name),
                    "connected": name == self._me or name in connected,
                }
                for name in members.names
            ],
            "change": change,
        }

    async def ask(self, kind: Literal["join", "leave"], url: str, *, lost: bool) -> Answer:
        """Handle a join or leave request, forwarding it to the coordinator if necessary."""
        members = self._machine.membership.members
        decider = members.coordinator_without(*(self._all_named(url) if lost else ()))
        if decider == self._me:
            return await self._decide(kind, url, lost=lost)
        try:
            with self._replies.expect() as (number, reply):
                async with asyncio.timeout(ASK_S):
                    await self._send_soon(decider, AskChange(kind, url, lost, number))
                    answer = await reply
            return answer.status, msgspec.json.decode(answer.body)
        except TimeoutError:
            return 503, {
                "error": "Unavailable",
                "definite": False,
                "reason": f"The coordinator {decider} is not responding",
            }

    def on_ask(self, source: str, ask: AskChange) -> None:
        """Handle a join or leave request that a peer has forwarded."""
        self._spawn(self._answer(source, ask))

    def on_tell(self, tell: TellChange) -> None:
        """Deliver the coordinator's reply to the waiting `request_change` call."""
        self._replies.arrived(tell.request, tell)

    async def _answer(self, source: str, ask: AskChange) -> None:
        status, body = await self._decide(ask.kind, ask.url, lost=ask.lost)
        answer = TellChange(ask.request, status, msgspec.json.encode(body))
        await self._send_soon(source, answer)

    async def _send_soon(self, name: str, message: Wire) -> None:
        """Wait for a connection before sending, because these messages are not retried."""
        for _ in range(int(ASK_S / LOOK_S)):
            if name in self._link().connected:
                break
            await asyncio.sleep(LOOK_S)
        self._link().send(name, message)

    def _all_named(self, urls: str) -> list[str]:
        """Resolve comma-separated URLs or IDs to member names. Return [] if any is unknown."""
        names = {self._named(url) or "" for url in urls.split(",")}
        return [] if "" in names else sorted(names)

    def _named(self, url: str) -> str | None:
        """Return the name of the member with the given URL or node ID, or None."""
        places = {**self._memory.members_file.state.places, self._me: self._config.url}
        for name in self._machine.membership.members.names:
            if url in (places.get(name, name), self._machine.names.get(name)):
                return name
        return None

    async def _decide(self, kind: Literal["join", "leave"], url: str, *, lost: bool) -> Answer:
        membership = self._machine.membership
        names = self._all_named(url)
        addr = {"addr": url}
        if not names and kind == "leave":
            return 404, {"error": "No such member", **addr}
        if kind == "join":
            try:
                there = await self._who_is(url)
            except (OSError, TimeoutError, aiohttp.ClientError, msgspec.MsgspecError) as e:
                return BUSY, {"error": "Nobody there wants to join", "detail": str(e), **addr}
            if there in (*names, self._me):
                return SAME, {"status": "joined", **addr, "version": membership.members.version}
            if names:
                detail = "Remove that member first, with lost=true if its data is gone"
                return BUSY, {"error": "A member has that address", "detail": detail, **addr}
            names = [there]
        absent = [
            each
            for each in membership.members.participants
            if each not in (self._me, *(names if lost else ()))
            and each not in self._link().connected
        ]
        if absent and self._adopting is None and not membership.members.previous:
            return BUSY, {
                "error": "A member is absent",
                "detail": "Every member must take part in the handover. Start the absent member, "
                "or remove it with lost=true (separate several addresses with commas)",
                "absent": absent,
            }
        step = self._driver.step()
        if self._adopting is not None:
            verdict = "busy"
        elif kind == "join":
            verdict = membership.join(step, names[0], url)
        else:
            verdict = membership.leave(step, *names, lost=lost)
        version = step.adopt.version if step.adopt else membership.members.version
        self._driver.carry_out(step)
        if verdict == "begun" and self._adoption is not None:
            await asyncio.wait((self._adoption,))  # Respond only once the change is durable.
        match verdict:
            case "begun" | "done":
                status = {"join": "joining", "leave": "leaving"}[kind]
                return BEGUN if verdict == "begun" else SAME, {
                    "status": status,
                    **addr,
                    "version": version,
                }
            case "last":
                return BUSY, {"error": "The last member cannot leave", **addr}
            case _:
                return BUSY, {"error": "Another change is in progress", **addr}

    async def _who_is(self, url: str) -> str:
        """Request the member name of the node at `url`."""
        async with self._session() as session, session.get(f"{url}{PEER_NAME}") as answer:
            answer.raise_for_status()
            return msgspec.json.decode(await answer.read(), type=_Named).name

    async def _ask_to_join(self) -> None:
        """Send join requests to the `--join` URLs until this node has been admitted."""
        said = ""
        async with self._session() as session:
            while not self._cluster:
                for url in self._config.join:
                    try:
                        body = {"addr": self._config.url}
                        async with session.post(f"{url}{PEER_JOIN}", json=body) as answer:
                            text = f"{answer.status} {(await answer.text())[:300]}"
                            if answer.status in (SAME, BEGUN):
                                break
                    except (aiohttp.ClientError, OSError, TimeoutError) as e:
                        text = str(e) or type(e).__name__
                    if text != said:
                        said = text
                        log.warning("cannot join through %s yet: %s", url, text)
                await asyncio.sleep(JOIN_AGAIN_S)

    def _session(self) -> aiohttp.ClientSession:
        secret = self._config.cluster_secret
        client_ssl = self._link().client_ssl
        return aiohttp.ClientSession(
            headers={CLUSTER_SECRET: secret.decode("latin-1")} if secret else {},
            connector=aiohttp.TCPConnector(ssl=True if client_ssl is None else client_ssl),
            timeout=aiohttp.ClientTimeout(ASK_S + 1),
        )

    # --- Helpers ---

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._done)
        return task

    def _done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        self._loads.discard(task)
        if not task.cancelled() and task.exception() is not None:
            log.error("a membership change failed", exc_info=task.exception())
            self._driver.halt()

    def _link(self) -> Peers:
        if self._peers is None:
            raise RuntimeError("call start() first")
        return self._peers


class _Named(msgspec.Struct):
    """The body of a `/peer/name` response."""

    name: str
