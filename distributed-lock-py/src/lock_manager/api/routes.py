"""The HTTP table: handlers that decode, ask the service, and answer now or when it knows."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterator
from functools import partial, wraps
from time import monotonic
from typing import Any, Protocol, TypeVar

import msgspec

from lock_manager.api import listing
from lock_manager.api.admin import Operators
from lock_manager.api.errors import NotLeader, redirection
from lock_manager.api.overview import Overview, overview
from lock_manager.api.pending import Pending
from lock_manager.api.responses import body_of
from lock_manager.api.schemas import (
    AcquireBody,
    ConsistencyQuery,
    ForceReleaseBody,
    ForwardQuery,
    KeepaliveBody,
    LocksQuery,
    MembersBody,
    OverviewQuery,
    RecoverBody,
    ReleaseAllBody,
    ReleaseBody,
    TransferBody,
    ValidateQuery,
    WaitGraphQuery,
    acquire_command,
    check_name,
    keepalive_command,
    release_command,
)
from lock_manager.core.locks.commands import Command, ForceRelease, ReleaseAll
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.replies import Acquired, Reply
from lock_manager.core.locks.views import LockView
from lock_manager.vendor.nodekit.config.addresses import parse_address
from lock_manager.vendor.nodekit.config.settings import node_name
from lock_manager.vendor.nodekit.http import json_body
from lock_manager.vendor.nodekit.http.errors import ApiError
from lock_manager.vendor.nodekit.http.request import Request
from lock_manager.vendor.nodekit.http.routes import Handler, Route
from lock_manager.vendor.nodekit.observability.logs import RateLimitedLogger
from lock_manager.vendor.nodekit.peers.proxy import PeerProxy

log = logging.getLogger(__name__)

_acquire = msgspec.json.Decoder(AcquireBody)
_release = msgspec.json.Decoder(ReleaseBody)
_release_all = msgspec.json.Decoder(ReleaseAllBody)
_keepalive = msgspec.json.Decoder(KeepaliveBody)
_force_release = msgspec.json.Decoder(ForceReleaseBody)
_transfer = msgspec.json.Decoder(TransferBody)
_members = msgspec.json.Decoder(MembersBody)
_recover = msgspec.json.Decoder(RecoverBody)
_encode = msgspec.json.Encoder().encode

Q = TypeVar("Q", bound=msgspec.Struct)
T = TypeVar("T")


class Service(Protocol):
    """The node, as its HTTP handlers know it."""

    operators: Operators

    def begin(self, command: Command, listener: Answer) -> Pending:
        """Have it committed and applied; for an acquire that must wait, as long as it waits.
        `listener` gets the reply or the error, never within this call. Raises NotLeader, or
        ApiError 503, if nothing was begun."""

    def abandon(self, pending: Pending) -> None:
        """Its client hung up: nobody listens any more, and the cluster is told so."""

    def confirmation(self) -> asyncio.Future[None]:
        """Done when `view` is as new as any write answered before this call; it may fail with
        NotLeader or ApiError 503. Raises NotLeader itself."""

    def view(self) -> tuple[LockMachine, int]:
        """The machine, for reading only, and cluster time."""

    def lock(self, lock_name: str) -> LockView: ...

    def is_crowded(self, lock_name: str) -> bool:
        """So many hold it or wait for it that to show them takes its time."""

    def validate(self, lock_name: str, fencing_token: int) -> bool: ...


class Answer:
    """Listens for the reply to one call's command, and answers in the turn of the loop in which it
    is known."""

    __slots__ = ("_call", "_crowd", "_pending", "_service")

    def __init__(self, service: Service, call: Request, crowd: Crowd | None) -> None:
        self._service = service
        self._call = call
        self._crowd = crowd  # of those who may wait, if this one does
        self._pending: Pending | None = None

    def begin(self, command: Command) -> None:
        """Raises NotLeader or ApiError if nothing was begun."""
        self._pending = self._service.begin(command, self)
        self._call.on_disconnect = self._hung_up
        if self._crowd is not None:
            self._crowd.waiting += 1

    def _hung_up(self) -> None:
        self._over()
        self._untell()

    def _untell(self) -> None:
        if self._pending is not None:
            self._service.abandon(self._pending)

    def done(self) -> bool:
        return not self._call.is_open

    def set_result(self, reply: Reply, /) -> None:
        call, pending = self._call, self._pending
        self._over()
        try:
            body = _encode(body_of(reply))
        except ApiError as e:
            call.reject(e)
            return
        if pending is not None and pending.ticket and isinstance(reply, Acquired):
            # It waited: its machine may be gone since. (Who did not was there a moment ago.)
            call.on_undelivered = self._untell
        call.respond(body)

    def set_exception(self, error: Exception, /) -> None:
        self._over()
        refuse(self._call, error)

    def _over(self) -> None:
        """It waits no longer."""
        if self._crowd is not None:
            self._crowd.waiting -= 1
            self._crowd = None


class Crowd:
    """Those who may be waiting for a lock. They never take all connections, so that whoever would
    end their wait can come in."""

    __slots__ = ("most", "waiting")

    def __init__(self, most: int) -> None:
        self.most = most
        self.waiting = 0


def refuse(call: Request, error: BaseException) -> None:
    """Answer with what a handler or the node raised."""
    if isinstance(error, NotLeader):
        call.reject(redirection(call.target, error))
    elif isinstance(error, ApiError):
        call.reject(error)
    else:
        raise error


class Handlers:
    """`most_waiting`: so many clients may wait for locks at once."""

    def __init__(self, service: Service, most_waiting: int, neighbours: PeerProxy | None) -> None:
        self._service = service
        self._neighbours = neighbours
        self._crowd = Crowd(most_waiting)
        self._sparing = RateLimitedLogger()

    # --- commands ---------------------------------------------------------------------------------

    def _command(self, call: Request, command: Command, crowd: Crowd | None = None) -> None:
        """Answer `call` with the reply to `command`."""
        try:
            Answer(self._service, call, crowd).begin(command)
        except NotLeader as e:
            refuse(call, e)

    def acquire(self, call: Request) -> None:
        command = acquire_command(json_body.decode(call.body, _acquire))
        crowd = self._crowd if command.wait_ms else None
        if crowd is not None and crowd.waiting >= crowd.most:
            what = f"refused clients: {crowd.most} are waiting, and descriptors allow no more"
            if (text := self._sparing.filter(what, monotonic())) is not None:
                log.warning("%s", text)
            raise ApiError(503, "Too many clients are waiting", headers={"Retry-After": "1"})
        self._command(call, command, crowd)

    def release(self, call: Request) -> None:
        self._command(call, release_command(json_body.decode(call.body, _release)))

    def release_all(self, call: Request) -> None:
        body = json_body.decode(call.body, _release_all)
        self._command(call, ReleaseAll(check_name(body.client_id, "client_id")))

    def keepalive(self, call: Request) -> None:
        self._command(call, keepalive_command(json_body.decode(call.body, _keepalive)))

    def force_release(self, call: Request) -> Any:  # a coroutine only if another node is asked
        body = json_body.decode(call.body, _force_release)
        name = check_name(body.lock_name, "lock_name")
        try:
            Answer(self._service, call, None).begin(
                ForceRelease(name, body.reason, body.client_id or "")
            )
        except NotLeader as e:
            if e.leader and self._neighbours and _query(call, ForwardQuery).forward:
                return self._neighbours.forward(call, e.leader + call.target.partition("?")[0])
            refuse(call, e)
        return None

    # --- reads ------------------------------------------------------------------------------------

    def _read(self, call: Request, consistency: str, view: Callable[[], object]) -> None:
        """Answer with what `view` gives when the node is as new as the client wants it."""
        if consistency == "stale":
            call.respond(_encode(view()))
            return
        try:
            confirmed = self._service.confirmation()
        except NotLeader as e:
            refuse(call, e)
            return

        def answer(future: asyncio.Future[None]) -> None:
            if future.cancelled():
                return
            error = future.exception()
            if error is None:
                call.respond(_encode(view()))
            else:
                refuse(call, error)

        call.on_disconnect = confirmed.cancel
        confirmed.add_done_callback(answer)

    async def _list(
        self, call: Request, consistency: str, pieces: Callable[[LockMachine, int], Iterator[bytes]]
    ) -> None:
        """As `_read`, for what may be long."""
        try:
            if consistency == "linearizable":
                await self._service.confirmation()
        except NotLeader as e:
            refuse(call, e)
            return
        call.respond(await listing.in_steps(pieces(*self._service.view())))

    def validate(self, call: Request) -> None:
        query = _query(call, ValidateQuery)
        valid = partial(self._service.validate, query.lock_name, query.fencing_token)
        self._read(call, "linearizable", lambda: {"valid": valid()})

    async def locks(self, call: Request) -> None:
        query = _query(call, LocksQuery)
        await self._list(
            call,
            query.consistency,
            lambda machine, now_ms: listing.locks(machine, now_ms, query.most, query.after),
        )

    def lock(self, call: Request) -> Any:  # a coroutine only if it takes its time
        query = _query(call, ConsistencyQuery) if "?" in call.target else _LINEARIZABLE
        name = check_name(call.path_params["lock_name"], "lock_name")
        if self._service.is_crowded(name):
            return self._list(call, query.consistency, partial(listing.one, lock_name=name))
        self._read(call, query.consistency, partial(self._service.lock, name))
        return None

    async def wait_graph(self, call: Request) -> None:
        query = _query(call, WaitGraphQuery)
        await self._list(
            call,
            query.consistency,
            lambda machine, _: listing.wait_graph(machine, query.most),
        )

    async def overview(self, call: Request) -> None:
        query = _query(call, OverviewQuery)
        await self._list(
            call,
            "stale",
            lambda machine, now_ms: overview(machine, now_ms, query.most, query.search),
        )

    # --- operators --------------------------------------------------------------------------------

    async def transfer(self, call: Request) -> None:
        body = json_body.decode(call.body, _transfer)
        leader_id = await self._service.operators.transfer(body.target)
        call.respond(_encode({"status": "transferred", "leader_id": leader_id}))

    async def members(self, call: Request) -> None:
        body = json_body.decode(call.body, _members)
        operators = self._service.operators
        if body.action == "remove":
            status, position = "removed", await operators.remove(body.id)
        else:
            name = _checked("id", node_name, body.id)
            raft_addr = _checked("raft_addr", parse_address, body.raft_addr)
            http_addr = _checked("http_addr", parse_address, body.http_addr)
            status, position = "added", await operators.add(name, str(raft_addr), str(http_addr))
        call.respond(_encode({"status": status, "id": body.id, "position": position}))

    async def recover(self, call: Request) -> None:
        left = await self._service.operators.recover(json_body.decode(call.body, _recover).lost)
        call.respond(_encode({"status": "recovered", "members": left}))


_LINEARIZABLE = ConsistencyQuery()


def _query(call: Request, struct: type[Q]) -> Q:
    """The query as `struct` (numbers are read from text); raises ApiError 400."""
    try:
        return msgspec.convert(call.query(), struct, strict=False)
    except msgspec.ValidationError as e:
        raise json_body.field_error(e, struct) from None


def _checked(field: str, read: Callable[[str], T], value: str | None) -> T:
    if value is None:
        raise ApiError(400, "Missing field", field=field)
    try:
        return read(value)
    except ValueError as e:
        raise ApiError(400, "Invalid field", field=field, detail=str(e)) from None


def _redirects(handler: Callable[[Request], Coroutine[Any, Any, None]]) -> Handler:
    """What operators ask of a leader: another node may have to answer."""

    @wraps(handler)
    async def handle(call: Request) -> None:
        try:
            await handler(call)
        except NotLeader as e:
            refuse(call, e)

    return handle


def _answers(more: dict[int, str]) -> dict[int, str]:
    return {
        200: "Done",
        307: "Not the leader; Location is",
        400: "Bad input",
        **more,
        503: "No leader, or leadership was lost (`definite` false: it may still take effect)",
    }


def routes(
    service: Service, most_waiting: int, neighbours: PeerProxy | None = None
) -> tuple[Route, ...]:
    """The service's own; every node has some more."""
    on = Handlers(service, most_waiting, neighbours)
    return (
        Route(
            "POST",
            "/acquire",
            on.acquire,
            "Take one lock, or several at once",
            "write",
            body=AcquireBody,
            responses=_answers(
                {
                    409: "Held, timed out, deadlock, lease lost, in use as another kind",
                    422: "Request id reused with another body",
                }
            ),
        ),
        Route(
            "POST",
            "/release",
            on.release,
            "Give a lock back",
            "write",
            body=ReleaseBody,
            responses=_answers({409: "Not held by this client (or not by this token)"}),
        ),
        Route(
            "POST",
            "/release_all",
            on.release_all,
            "Give back everything the client holds",
            "write",
            body=ReleaseAllBody,
            responses=_answers({}),
        ),
        Route(
            "POST",
            "/keepalive",
            on.keepalive,
            "Count the client's leases anew",
            "write",
            body=KeepaliveBody,
            responses=_answers({409: "A lease is lost; the others were renewed"}),
        ),
        Route(
            "GET",
            "/validate",
            on.validate,
            "Whether a fencing token is of a present hold",
            query=ValidateQuery,
            responses=_answers({}),
        ),
        Route(
            "GET",
            "/locks",
            on.locks,
            "Locks in use, page by page",
            query=LocksQuery,
            responses=_answers({}),
        ),
        Route(
            "GET",
            "/locks/{lock_name}",
            on.lock,
            "One lock: its holders and waiters",
            query=ConsistencyQuery,
            responses=_answers({}),
        ),
        Route(
            "GET",
            "/wait-graph",
            on.wait_graph,
            "Who waits for whom",
            query=WaitGraphQuery,
            responses=_answers({}),
        ),
        Route(
            "GET",
            "/overview",
            on.overview,
            "Locks in brief as this node knows them, those that are waited for first",
            query=OverviewQuery,
            response_types=(Overview,),
            responses={200: "Done", 400: "Bad input"},
        ),
        Route(
            "POST",
            "/admin/force_release",
            on.force_release,
            "Free a lock whose holder is gone",
            "admin",
            body=ForceReleaseBody,
            query=ForwardQuery,
            responses=_answers({}),
        ),
        Route(
            "POST",
            "/admin/transfer",
            _redirects(on.transfer),
            "Hand leadership over",
            "admin",
            body=TransferBody,
            responses=_answers({409: "Not possible now"}),
        ),
        Route(
            "POST",
            "/admin/members",
            _redirects(on.members),
            "Add or remove a node",
            "admin",
            body=MembersBody,
            responses=_answers({409: "Not possible now"}),
        ),
        Route(
            "POST",
            "/admin/recover",
            _redirects(on.recover),
            "Go on without nodes whose disks are lost for good",
            "admin",
            body=RecoverBody,
            responses={
                200: "This node leads those that are left",
                400: "Bad input",
                409: "There is a majority, or one of them lives",
                503: "Another node knows more: ask there",
            },
        ),
    )
