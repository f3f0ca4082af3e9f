"""The I/O side of membership changes.

The core decides what must be stored, read or sent (`Step.adopt`, `Step.hand_over` and
`Step.take_over`). This module does that work in background tasks and reports back to the core. It
also forwards operators' join and leave requests to the *coordinator*, the member that decides the
next member list.

A node detects that it has lost its disk when a peer reports one of its earlier epochs, although the
data directory has no record of that peer. The node then waits for one lease, and starts new
versions above the current time in milliseconds.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Literal

import aiohttp
import msgspec
from msgspec.structs import replace

from mesi_cache.clock import now_ms
from mesi_cache.config import Config
from mesi_cache.core.machine import Machine
from mesi_cache.core.members import Members, first_url
from mesi_cache.core.membership.change import ChangeResult
from mesi_cache.core.messages import (
    MemberList,
    PageRequest,
    PageResponse,
    RecordRequest,
    RecordResponse,
)
from mesi_cache.core.step import Step
from mesi_cache.node import backup_status, cluster_responses
from mesi_cache.node.cluster_responses import (
    Member,
    MembershipChange,
    MembershipResult,
    MembersResponse,
)
from mesi_cache.node.conflicts import Conflicts
from mesi_cache.node.executor import StepExecutor
from mesi_cache.node.exports import Exports
from mesi_cache.node.queries import Queries
from mesi_cache.node.row_verification import TIMEOUT_S as VERIFICATION_TIMEOUT_S
from mesi_cache.node.row_verification import RowVerification
from mesi_cache.storage.damage import fresh_start
from mesi_cache.storage.directory.members_file import StoredMembership, is_initial_member
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.store import KeySelector, StoreUnavailableError
from mesi_cache.storage.store_factory import describe_store
from mesi_cache.transport.peers import (
    LINK_PATH,
    LINK_SERVICE,
    PEER_JOIN,
    PEER_NAME,
    PeerHello,
    Peers,
)
from mesi_cache.transport.wire import (
    MembershipRequest,
    MembershipResponse,
    VerifyRequest,
    VerifyResponse,
)
from mesi_cache.vendor.nodekit.peers.connections import LINK_ERRORS
from mesi_cache.vendor.nodekit.peers.resolver import new_session
from mesi_cache.vendor.nodekit.peers.secret_headers import secret_headers_for
from mesi_cache.vendor.nodekit.system import remedies
from mesi_cache.vendor.nodekit.system.tasks import run_restarting

log = logging.getLogger(__name__)

REQUEST_TIMEOUT_S = 4.0
AGREEMENT_TIMEOUT_S = 3.0  # Long enough for a failover, and shorter than the request.
AGREED_SWITCH_TIMEOUT_S = 0.5  # How long a response waits for the switch to an agreed list.
JOIN_RETRY_S = 0.5
MAX_QUOTED_CHARS = 1_000  # Of a rejection, which can include a remedy.
POLL_INTERVAL_S = 0.05
LEAVE_GRACE_S = 5.0  # How long a departed member can still poll for the final list.
HTTP_OK, HTTP_ACCEPTED, HTTP_CONFLICT = 200, 202, 409
_ADDRESS_IN_USE = "A member has that address"
_SILENT_COORDINATOR = "The coordinator {} is not responding"
_REQUEST_ERRORS = (aiohttp.ClientError, ValueError, *LINK_ERRORS)


class MembershipChanges:
    """The background work of joining, leaving and handing over keys."""

    def __init__(
        self,
        config: Config,
        machine: Machine,
        memory: MainMemory,
        executor: StepExecutor,
        conflicts: Conflicts,
        peers: Peers,
        queries: Queries,
    ) -> None:
        self._config = config
        self._machine = machine
        self._me = machine.settings.me
        self._memory = memory
        self._executor = executor
        self._conflicts = conflicts
        self._peers = peers
        self._queries = queries
        self._cluster = memory.members_file.state.cluster  # Its ID, or "" until this node joins.
        # The newest member list that is being stored. It is newer than the core's list, and None
        # while the core has the newest one.
        self._adopting: Members | None = None
        self._adoption: asyncio.Task[None] | None = None  # The latest task that stores a list.
        self._adoption_lock = asyncio.Lock()
        self._tasks = executor.tasks
        self._exports = Exports(peers, self._tasks)
        self._loads: set[asyncio.Task[None]] = set()  # For keys that may be at their old home.
        self._verification = RowVerification(memory, queries, self._tasks)
        self._has_moved_keys = False  # Whether the keys of the last handover await deletion.
        queries.serve(VerifyRequest, self._prepare_for_change)
        queries.serve(MembershipRequest, self._respond)
        self._list_versions: dict[str, int] = {}  # Of the latest list that each peer has sent.
        self._join_failure = ""  # Why the latest join request has failed, if it has.
        self._joining_cluster = ""  # ID of the cluster that this node is joining.
        # Raises the version floor. None unless a peer has revealed that this node lost its disk.
        self._disk_loss_task: asyncio.Task[None] | None = None
        # A data directory without known peers may replace a lost one. Grant nothing until every
        # peer has been dialed.
        self.is_discovering = not memory.members_file.state.known_peers and bool(config.peers)
        # The end of the wait for earlier leases, which applies again after that pause.
        self._grants_from_ms = machine.directory.grants_from_ms
        if self.is_discovering:
            machine.directory.pause_grants()

    def start(self) -> None:
        """Connect to the stored members, and start joining if `--join` was given."""
        self._connect_members(self._machine.membership.members)
        if self._config.join and not self._cluster:
            self._tasks.spawn(run_restarting("join", self._join_loop))
        if self.is_discovering:
            self._tasks.spawn(self._discover_peers())

    # --- Peers and identity ---

    def _connect_members(self, members: Members, extra_names: Iterable[str] = ()) -> None:
        peers, state = self._peers, self._memory.members_file.state
        others = sorted({*members.names, *members.participants, *extra_names} - {self._me})
        peers.me.cluster = self._cluster
        known_addresses = state.addresses | peers.addresses  # Includes members that are leaving.
        addresses = {name: known_addresses.get(name, first_url(name)) for name in others}
        peers.connect(addresses, self._config.dial, self._config.peers or self._config.join)

    def _url_of(self, name: str) -> str:
        """Return the current URL of a member, which may be leaving. A name is not an address."""
        if name == self._me:
            return self._config.url
        stored_url = self._memory.members_file.state.addresses.get(name)
        return stored_url or self._peers.addresses.get(name) or first_url(name)

    def rejection_reason(self) -> str | None:
        """Return why this node cannot serve clients as a member, or None if it can."""
        members = self._machine.membership.members
        if self._me in members.names and members.version:  # The version is 0 until it has joined.
            return None
        if not self._cluster and not self._config.join:
            return "This node has not finished joining: if this persists, restart it with --join"
        if not self._cluster:
            failure = f": {self._join_failure}" if self._join_failure else ""
            return f"Waiting to join through {', '.join(self._config.join)}{failure}"
        return "This node has left the cluster"

    def on_up(self, hello: PeerHello) -> None:
        """Send the member list to a newly connected peer, and check for a lost disk."""
        self._peers.send(hello.name, MemberList(self._machine.membership.members))
        if hello.knows_receiver and self.may_reveal_disk_loss(hello.name):
            self._disk_loss_task = self._disk_loss_task or self._tasks.spawn(
                self._recover_from_disk_loss(hello)
            )
            self._tasks.spawn(self._record_peer_after(self._disk_loss_task, hello))
        elif hello.name not in self._peers.known_peers:
            self._record_peer(hello)

    def may_reveal_disk_loss(self, name: str) -> bool:
        """Return whether member `name` may know an epoch that this disk has no record of.

        Only initial members keep their name after losing their disk.
        """
        return name not in self._peers.known_peers and is_initial_member(self._me)

    async def _record_peer_after(
        self, disk_loss_task: asyncio.Task[None], hello: PeerHello
    ) -> None:
        # Wait until the version floor is stored, because a recorded peer is never checked for a
        # lost disk again.
        await disk_loss_task
        self._record_peer(hello)

    def _record_peer(self, hello: PeerHello) -> None:
        first_epoch = {hello.name: hello.epoch}
        self._peers.known_peers |= first_epoch
        self._tasks.spawn(
            self._try_store(
                lambda state: replace(state, known_peers=first_epoch | state.known_peers)
            )
        )

    async def _try_store(self, update: Callable[[StoredMembership], StoredMembership]) -> None:
        try:
            await self._memory.update_membership(update)
        except OSError as e:  # Harmless: peers send this information again.
            log.warning("cannot store the members' addresses: %s", e.strerror or e)

    def on_moved(self, name: str, url: str) -> None:
        """Store the new address of a member."""
        log.info("%s has moved to %s", self._machine.id_of(name), url)
        self._tasks.spawn(
            self._try_store(lambda state: replace(state, addresses={**state.addresses, name: url}))
        )

    async def _discover_peers(self) -> None:
        """Resume grants after dialing every peer, since any of them may report a lost disk."""
        await self._peers.all_dialed.wait()
        if self._disk_loss_task is not None:
            await self._disk_loss_task
        self.is_discovering = False
        step = self._executor.step()
        # A partitioned member may still hold copies that were granted before the disk was lost.
        wait_ms = self._config.lease_ms if self._disk_loss_task is not None else 0
        self._machine.directory.resume_grants(
            step, max(self._grants_from_ms, step.now_ms + wait_ms)
        )
        self._executor.execute(step)

    async def _recover_from_disk_loss(self, hello: PeerHello) -> None:
        log.warning(
            "this data directory is new, but %s has seen this node before: check --data_dir",
            hello.node_id,
        )
        await self._memory.transfer.raise_version_floor()

    # --- Effects requested by the core ---

    def execute(self, step: Step) -> None:
        """Start background tasks for the membership effects of `step`."""
        if step.adopt is not None and self._is_newer(step.adopt) and self._may_adopt(step.adopt):
            self._adopting = step.adopt
            self._adoption = self._tasks.spawn(self._adopt(step.adopt))
        for target, request in step.hand_over:
            self._exports.start(target, request, self._hand_over)
        for source, page in step.take_over:
            self._tasks.spawn(self._take_over(source, page))

    def _may_adopt(self, members: Members) -> bool:
        """Return False if a directory that may be the wrong one would delete or receive keys.

        An empty one needs the list to find the members that have joined.
        """
        return not (self._machine.is_suspended and (members.previous or self._memory.has_records))

    def _is_newer(self, members: Members) -> bool:
        known = self._adopting or self._machine.membership.members
        return members.version > known.version

    async def _adopt(self, members: Members) -> None:
        """Store the member list durably, and then switch to it."""
        async with self._adoption_lock:
            memory, machine = self._memory, self._machine
            old_members = machine.membership.members
            self._verification.discard_result()
            needs_reset = machine.needs_new_epoch(members)
            if needs_reset:
                should_keep = machine.prepare_adoption(members)
                if self._me in old_members.names or members.is_amendment:
                    await memory.transfer.keep_only(partial(machine.placement.select, should_keep))
            if members.lost:
                await memory.transfer.raise_version_floor()
            cluster = self._cluster or self._joining_cluster
            await memory.update_membership(lambda state: state.with_members(members, cluster))
            epoch = await memory.epoch_file.advance() if needs_reset else memory.epoch_file.epoch
            # There is no await below, so the switch is atomic.
            self._cluster = cluster
            self._has_moved_keys = not members.previous
            if self._adopting is members:
                self._adopting = None
            step = self._executor.step()
            if needs_reset:
                self._executor.begin_epoch(epoch)
            machine.adopt(step, members, epoch)
            # Notify departed members too.
            self._connect_members(members, old_members.participants)
            self._executor.execute(step)
            self._log_change(old_members, members)
            if not members.previous:
                self._tasks.spawn(self._clean_up(members))

    def on_member_list(self, hello: PeerHello, members: Members) -> None:
        """Note the sender's cluster while joining, and detect conflicting member lists."""
        if not self._cluster:
            self._joining_cluster = hello.cluster
        self._list_versions[hello.name] = members.version
        local_members = self._machine.membership.members
        if members.version == local_members.version and members.previous != local_members.previous:
            self._conflicts.report(
                "Several nodes accepted writes before --peers was corrected: stop all nodes, and "
                f"empty all data directories except one{fresh_start(self._config)}"
            )

    def _log_change(self, old_members: Members, members: Members) -> None:
        changes = [
            f"{self._machine.id_of(name)} is {'joining' if name in members.names else 'leaving'}"
            for name in sorted({*members.names} ^ {*old_members.names})
        ]
        for change in changes if members.previous else (*changes, "handover complete"):
            log.info(
                "%s (member list %d)", change, members.version, extra={"event": "members_changed"}
            )

    async def _clean_up(self, members: Members) -> None:
        """Disconnect departed members and delete the keys that moved away in a change."""
        await asyncio.sleep(LEAVE_GRACE_S)
        if self._machine.membership.members == members and self._adopting is None:
            self._connect_members(members)
            await self._delete_moved_keys()

    async def _delete_moved_keys(self) -> None:
        async with self._adoption_lock:
            # A view deletes them by itself.
            if self._has_moved_keys and not self._machine.replication.view.number:
                await self._memory.transfer.keep_only(self._keys_at(self._me))
                self._has_moved_keys = False

    async def _prepare_for_change(self, request: VerifyRequest) -> VerifyResponse:
        """Verify the rows if there are backups, or else delete the keys of the last handover.

        A member that still had to delete those keys would switch to the next list long after the
        others, and the keys that it must hand over would be unavailable meanwhile.
        """
        if self._machine.replication.view.has_backups:
            return await self._verification.verify_locally(request)
        deletion = self._tasks.spawn(self._delete_moved_keys())
        await asyncio.wait((deletion,), timeout=VERIFICATION_TIMEOUT_S)
        return VerifyResponse(request.request_id, deletion.done())

    def _keys_at(self, home: str) -> KeySelector:
        placement = self._machine.placement
        return partial(placement.select, lambda key: placement.home(key) == home)

    async def _hand_over(self, target: str, request: RecordRequest | PageRequest) -> None:
        if isinstance(request, RecordRequest):
            record = await self._memory.loader.peek(request.key)
            if isinstance(record, StoreUnavailableError):
                return  # The new home will retry.
            self._peers.send(target, RecordResponse(request.version, request.key, record))
            return
        page = await self._memory.transfer.export_page(request.after, self._keys_at(target))
        self._peers.send(target, PageResponse(request.version, request.after, *page))

    async def _take_over(self, source: str, page: PageResponse) -> None:
        await self._memory.transfer.import_page(page.rows, page.last_uses)
        if page.next_cursor is None:
            await self._memory.update_membership(
                lambda state: (
                    replace(state, received_from=[*state.received_from, source])
                    if state.version == page.version  # An amendment repeats the handover.
                    else state
                )
            )
        self._executor.run(self._machine.membership.page_stored, source, page)

    def route_loads(self, keys: Sequence[str]) -> list[str]:
        """Return the keys that local main memory can load.

        The other keys may still be at their old home, and are loaded in background tasks.
        """
        membership = self._machine.membership
        if not membership.pending_sources:
            return list(keys)
        moving = [key for key in keys if membership.old_home_of(key) is not None]
        for key in moving:
            task = self._tasks.spawn(self._load_moving_key(key))
            self._loads.add(task)
            task.add_done_callback(self._loads.discard)
        return [key for key in keys if key not in moving]

    def cancel_loads(self) -> None:
        """Cancel the loads that `route_loads` has started."""
        for task in self._loads:
            task.cancel()

    async def _load_moving_key(self, key: str) -> None:
        if await self._memory.transfer.has(key):
            self._executor.load_locally([key])
            return
        self._executor.run(self._machine.membership.fetch, key)

    # --- Operator requests ---

    def describe(self) -> MembersResponse:
        """Return the body of `GET /members`."""
        membership, connected = self._machine.membership, self._peers.connected
        members = membership.members
        change = None

        def describe_member(name: str) -> Member:
            is_connected = name == self._me or name in connected
            return backup_status.describe_member(
                self._machine, name, self._url_of(name), connected=is_connected
            )

        # A decided change counts before the switch, which can spend seconds on deleting backups.
        changing = members if members.previous else self._adopting
        if changing is not None and changing.previous:
            leaving = [name for name in changing.previous if name not in changing.names]
            change = MembershipChange(
                joining=[
                    self._url_of(name) for name in changing.names if name not in changing.previous
                ],
                leaving=[self._url_of(name) for name in leaving],
                leaving_members=[describe_member(name) for name in leaving],
                waits_for=[
                    self._url_of(name)
                    for name in sorted({*membership.pending_sources, *self._find_absent(members)})
                ],
            )
        return MembersResponse(
            version=members.version,
            members=[describe_member(name) for name in members.names],
            change=change,
            backups=backup_status.describe(self._machine, now_ms()),
            warnings=self.shared_process_warnings(),
        )

    def _find_absent(self, members: Members) -> list[str]:
        """Return the participants that are disconnected, or cannot use their data directories."""
        present = {*self._peers.connected} - {*self._machine.replication.waiting_members}
        if not self._machine.is_suspended:
            present.add(self._me)
        return [name for name in members.participants if name not in present]

    def change_warnings(self) -> list[str]:
        """Return a warning for each member that blocks the change in progress."""
        members = self._machine.membership.members
        return [
            f"a membership change is blocked, and some keys are unavailable, because "
            f"{self._url_of(name)} is down: start it, or remove it with lost=true"
            for name in (self._find_absent(members) if members.previous else ())
        ]

    def shared_process_warnings(self) -> list[str]:
        """Return a warning for each process that runs several members."""
        return [
            f"one process serves {' and '.join(urls)}: if it stalls, some or all keys are "
            "unavailable until it continues or exits. To avoid this, run one process for each "
            "address"
            for urls in self._peers.urls_by_process()
            if len(urls) > 1
        ]

    async def request_change(
        self, kind: Literal["join", "leave"], url: str, *, lost: bool
    ) -> MembershipResult:
        """Handle a join or leave request, forwarding it to the coordinator if necessary."""
        if kind == "join" and (reason := self._conflicts.describe()):
            return 503, {"error": "Unavailable", "definite": True, "reason": reason}
        members = self._machine.membership.members
        coordinator = members.coordinator_without(*(self._resolve_all(url) if lost else ()))
        if coordinator == self._me:
            return await self._coordinate_change(kind, url, lost=lost)
        request = MembershipRequest(kind, url, lost, 0)
        response = await self._queries.send(
            coordinator, request, MembershipResponse, REQUEST_TIMEOUT_S
        )
        if response is not None:
            return response.status, msgspec.json.decode(response.body)
        return 503, {
            "error": "Unavailable",
            "definite": False,
            "reason": _SILENT_COORDINATOR.format(self._url_of(coordinator)),
        }

    async def _respond(self, request: MembershipRequest) -> MembershipResponse:
        status, body = await self._coordinate_change(request.kind, request.url, lost=request.lost)
        return MembershipResponse(request.request_id, status, msgspec.json.encode(body))

    def _resolve_all(self, urls: str) -> list[str]:
        """Resolve comma-separated URLs or IDs to member names. Return [] if any is unknown."""
        names = {self._resolve(url) or "" for url in urls.split(",")}
        return [] if "" in names else sorted(names)

    def _resolve(self, url: str) -> str | None:
        """Return the name of the member with the given URL or node ID, or None."""
        for name in self._machine.membership.members.participants:
            if url in (self._url_of(name), self._machine.names.get(name)):
                return name
        return None

    async def _coordinate_change(
        self, kind: Literal["join", "leave"], url: str, *, lost: bool
    ) -> MembershipResult:
        """Validate a join or leave request as the coordinator, and start the change if possible."""
        membership = self._machine.membership
        deadline_ms = now_ms() + AGREEMENT_TIMEOUT_S * 1000
        names = self._resolve_all(url)
        if names and lost and membership.members.previous:
            return await self._amend_change(names, url)
        if not {*names} <= {*membership.members.names}:  # A member is already leaving.
            names = []
        if not names and kind == "leave":
            return 404, {"error": "No such member", "addr": url}
        if kind == "join":
            try:
                candidate = await self._fetch_identity(url)
            except _REQUEST_ERRORS as e:
                return HTTP_CONFLICT, {
                    "error": "Nobody there wants to join",
                    "detail": str(e),
                    "addr": url,
                }
            if candidate.name in (*names, self._me):
                version = membership.members.version
                return HTTP_OK, cluster_responses.MembershipResponse("joined", url, version)
            if names:
                detail = "Remove that member first, with lost=true if its data is gone"
                return HTTP_CONFLICT, {
                    "error": _ADDRESS_IN_USE,
                    "detail": detail,
                    "addr": url,
                }
            if candidate.store != (store := describe_store(self._config)):
                return HTTP_CONFLICT, {
                    "error": "The node uses another store",
                    "detail": f"Its --store is {candidate.store}, but the cluster's is {store}",
                    "addr": url,
                }
            names = [candidate.name]
        absent = [
            name for name in self._find_absent(membership.members) if not (lost and name in names)
        ]
        if absent and self._adopting is None and not membership.members.previous:
            return self._reject_for_absence(absent)
        if unverified := await self._find_unverified(names if lost else ()):
            return HTTP_CONFLICT, {
                "error": "Another change is in progress",
                "detail": f"The stored keys of {', '.join(map(self._url_of, unverified))} are "
                "still being verified, repaired or cleaned up. Retry in a few seconds",
                "addr": url,
            }
        step = self._executor.step()
        if (
            self._adopting is not None
            or self._machine.replication.successor is not None
            # A join would prolong the pause of the clients that wait for a lost member's leases.
            or (kind == "join" and step.now_ms < self._machine.directory.grants_from_ms)
        ):
            result: ChangeResult = "busy"
        elif kind == "join":
            # With an origin, an old home's write-backs would compete with those of the new home.
            has_join_backups = not self._config.has_origin
            result = membership.join(step, names[0], url, has_join_backups=has_join_backups)
        else:
            result = membership.leave(step, *names, lost=lost)
        version = step.adopt.version if step.adopt else membership.members.version
        switch_timeout_s = None  # Respond only once the change is durable.
        if step.adopt is not None and self._machine.replication.must_agree_on(step.adopt):
            # An agreed change is durable on a majority, and deleting the backups can take seconds.
            switch_timeout_s = AGREED_SWITCH_TIMEOUT_S
            if not await self._agree_on(step.adopt, deadline_ms):
                return HTTP_CONFLICT, {
                    "error": "Another change is in progress",
                    "detail": "A member is down or still catching up. Retry once GET /members "
                    "shows every remaining member as in_sync",
                    "addr": url,
                }
        else:
            self._executor.execute(step)
        if result == "begun" and self._adoption is not None:
            await asyncio.wait((self._adoption,), timeout=switch_timeout_s)
        return _describe_result(result, kind, url, version)

    def _reject_for_absence(self, absent: Sequence[str]) -> MembershipResult:
        return HTTP_CONFLICT, {
            "error": "A member is absent",
            "detail": "Every member must take part in the handover. Start the absent member, "
            "or remove it with lost=true (separate several addresses with commas)",
            "absent": [self._url_of(name) for name in absent],
        }

    async def _amend_change(self, lost: Sequence[str], url: str) -> MembershipResult:
        """Continue the change in progress without the `lost` members."""
        members, step = self._machine.membership.members, self._executor.step()
        if absent := [name for name in self._find_absent(members) if name not in lost]:
            return self._reject_for_absence(absent)
        others = {*members.participants} - {*lost, self._me}
        # A member that skipped the current list would keep its backups, which may be stale.
        if self._adopting or any(
            self._list_versions.get(name) != members.version for name in others
        ):
            return _describe_result("busy", "leave", url, members.version)
        result = self._machine.membership.amend(step, *lost)
        self._executor.execute(step)
        if result == "begun" and self._adoption is not None:
            await asyncio.wait((self._adoption,))
        return _describe_result(result, "leave", url, (step.adopt or members).version)

    async def _find_unverified(self, lost: Sequence[str]) -> list[str]:
        """Return the members that have not completed `_prepare_for_change`."""
        members = self._machine.membership.members
        # Without backups, the keys of a lost member are unavailable until it has been removed.
        is_urgent = bool(lost) and not self._machine.replication.view.has_backups
        if self._adopting is not None or members.previous or is_urgent:
            return []
        names = [name for name in members.names if name not in lost]
        return await self._verification.find_unverified(names)

    async def _agree_on(self, successor: Members, deadline_ms: float) -> bool:
        """Propose a last view that names `successor`. Return whether it was chosen in time."""
        replication = self._machine.replication
        replication.successor = successor
        self._executor.run(replication.advance)
        try:
            while replication.is_running and now_ms() < deadline_ms:  # noqa: ASYNC110 - the core is polled
                await asyncio.sleep(POLL_INTERVAL_S)
        finally:
            replication.successor = None
        # A peer can send the new list before this member has stored the view that names it.
        # Compare the names, because the version increases again when the handover is complete.
        latest = self._adopting or self._machine.membership.members
        return replication.view.successor == successor or latest.names == successor.names

    async def _fetch_identity(self, url: str) -> _NameResponse:
        """Request the member name and the store of the node at `url`."""
        async with await self._session(url) as session, session.get(url + PEER_NAME) as response:
            response.raise_for_status()
            return msgspec.json.decode(await response.read(), type=_NameResponse)

    async def _join_loop(self) -> None:
        """Send join requests to the `--join` URLs until this node has been admitted."""
        failures: dict[str, str] = {}  # The latest one at each URL.
        # If the member that had this address was the coordinator, no member sends the 409.
        signs_of_former_self = (_ADDRESS_IN_USE, _SILENT_COORDINATOR.format(self._config.url))
        while not self._cluster:
            for url in self._config.join:
                try:
                    async with (
                        await self._session(url) as session,
                        session.post(url + PEER_JOIN, json={"addr": self._config.url}) as response,
                    ):
                        text = await response.text(errors="replace")
                    failure = f"{response.status} {text[:MAX_QUOTED_CHARS]}"
                    if any(sign in text for sign in signs_of_former_self):
                        failure += self._describe_replacement(url)
                    if response.status in (HTTP_OK, HTTP_ACCEPTED):
                        break
                except _REQUEST_ERRORS as e:
                    failure = str(e) or type(e).__name__
                self._join_failure = failure
                if failure != failures.get(url):
                    failures[url] = failure
                    log.warning("cannot join through %s yet: %s", url, failure)
            await asyncio.sleep(JOIN_RETRY_S)

    def _describe_replacement(self, member_url: str) -> str:
        """Return sentences about how to remove the lost member whose address this node has."""
        config = self._config
        trust = ("--ca", config.tls.ca or config.tls.cert) if config.tls else ()
        command = remedies.command(
            "members", "remove", config.url, "--lost", "--url", member_url, *trust
        )
        return (
            f". If that member's data is gone, run {command}, with an admin token and the cluster "
            "secret if the nodes require them. This node then joins without a restart"
        )

    async def _session(self, url: str) -> aiohttp.ClientSession:
        """Return a session that is only for the node at `url`, or raise one of `LINK_ERRORS`."""
        secret, client_ssl = self._config.cluster_secret, self._peers.client_ssl
        return new_session(
            client_ssl,
            headers=await secret_headers_for(url, LINK_SERVICE, LINK_PATH, secret, client_ssl),
            timeout=aiohttp.ClientTimeout(REQUEST_TIMEOUT_S + 1),
        )


def _describe_result(result: ChangeResult, kind: str, url: str, version: int) -> MembershipResult:
    match result:
        case "begun" | "done":
            status = {"join": "joining", "leave": "leaving"}[kind]
            body = cluster_responses.MembershipResponse(status, url, version)
            return HTTP_ACCEPTED if result == "begun" else HTTP_OK, body
        case "last":
            return HTTP_CONFLICT, {"error": "The last member cannot leave", "addr": url}
        case _:
            return HTTP_CONFLICT, {"error": "Another change is in progress", "addr": url}


class _NameResponse(msgspec.Struct):
    """The body of a `/peer/name` response."""

    name: str
    store: str
