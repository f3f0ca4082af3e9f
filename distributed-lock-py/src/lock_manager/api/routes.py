"""The HTTP routes of the lock manager and their handlers."""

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
    """The interface of the node that the HTTP handlers use."""

    operators: Operators

    def begin(self, command: Command, listener: Answer) -> Pending:
        """Start committing and applying a command.

        `listener` later receives the reply or an error, but never during this call. For an acquire
        that has to wait, the reply arrives when the wait ends.

        Raises:
            NotLeaderError: This node is not the leader.
            ApiError: The node cannot accept the command now.
        """

    def abandon(self, pending: Pending) -> None:
        """Cancel a request whose client has disconnected."""

    def confirmation(self) -> asyncio.Future[None]:
        """Return a future that completes once `view` reflects all acknowledged writes.

        The future may fail with `NotLeaderError` or `ApiError`.

        Raises:
            NotLeaderError: This node is not the leader.
        """

    def view(self) -> tuple[LockMachine, int]:
        """Return the state machine, which must not be modified, and the cluster time."""

    def lock(self, lock_name: str) -> LockView:
        """Return a view of one lock."""

    def is_crowded(self, lock_name: str) -> bool:
        """Return whether a lock has so many clients that it must be encoded in steps."""

    def validate(self, lock_name: str, fencing_token: int) -> bool:
        """Return whether the token belongs to a current hold on the lock."""


class Answer:
    """A listener that sends the HTTP response for one command.

    Unlike a future, it responds in the same event loop iteration in which the reply is known.
    """

    __slots__ = ("_call", "_crowd", "_pending", "_service")

    def __init__(self, service: Service, call: Request, crowd: Crowd | None) -> None:
        self._service = service
        self._call = call
        self._crowd = crowd  # Set only if this request may wait for a lock.
        self._pending: Pending | None = None

    def begin(self, command: Command) -> None:
        """Submit the command. Raise `NotLeaderError` or `ApiError` if it is not accepted."""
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
        """Return whether the response was sent or the client has disconnected."""
        return not self._call.is_open

    def set_result(self, reply: Reply, /) -> None:
        """Send the response for a reply."""
        call, pending = self._call, self._pending
        self._over()
        try:
            body = _encode(body_of(reply))
        except ApiError as e:
            call.reject(e)
            return
        if pending is not None and pending.ticket and isinstance(reply, Acquired):
            # The client's host may have died while the request was waiting, so check that the grant
            # is delivered. A client that did not wait was alive a moment ago.
            call.on_undelivered = self._untell
        call.respond(body)

    def set_exception(self, error: Exception, /) -> None:
        """Send the response for an error."""
        self._over()
        refuse(self._call, error)

    def _over(self) -> None:
        if self._crowd is not None:
            self._crowd.waiting -= 1
            self._crowd = None


class Crowd:
    """A limit on the number of requests that may wait for locks.

    Waiters must not use up all connections, because holders need one to release their locks.
    """

    __slots__ = ("most", "waiting")

    def __init__(self, most: int) -> None:
        self.most = most
        self.waiting = 0


def refuse(call: Request, error: BaseException) -> None:
    """Send the response for a `NotLeaderError` or `ApiError`, and re-raise any other error."""
    if isinstance(error, NotLeader):
        call.reject(redirection(call.target, error))
    elif isinstance(error, ApiError):
        call.reject(error)
    else:
        raise error


class Handlers:
    """The request handlers. At most `max_waiting` requests may wait for locks at a time."""

    def __init__(self, service: Service, most_waiting: int, neighbours: PeerProxy | None) -> None:
        self._service = service
        self._neighbours = neighbours
        self._crowd = Crowd(most_waiting)
        self._sparing = RateLimitedLogger()

    # Writes

    def _command(self, call: Request, command: Command, crowd: Crowd | None = None) -> None:
        """Submit a command and respond with its reply."""
        try:
            Answer(self._service, call, crowd).begin(command)
        except NotLeader as e:
            refuse(call, e)

    def acquire(self, call: Request) -> None:
        """Handle `POST /acquire`."""
        command = acquire_command(json_body.decode(call.body, _acquire))
        crowd = self._crowd if command.wait_ms else None
        if crowd is not None and crowd.waiting >= crowd.most:
            what = (
                f"rejecting clients: {crowd.most} are already waiting, which is the most that "
                "the file descriptor limit allows"
            )
            if (text := self._sparing.filter(what, monotonic())) is not None:
                log.warning("%s", text)
            raise ApiError(503, "Too many clients are waiting", headers={"Retry-After": "1"})
        self._command(call, command, crowd)

    def release(self, call: Request) -> None:
        """Handle `POST /release`."""
        self._command(call, release_command(json_body.decode(call.body, _release)))

    def release_all(self, call: Request) -> None:
        """Handle `POST /release_all`."""
        body = json_body.decode(call.body, _release_all)
        self._command(call, ReleaseAll(check_name(body.client_id, "client_id")))

    def keepalive(self, call: Request) -> None:
        """Handle `POST /keepalive`."""
        self._command(call, keepalive_command(json_body.decode(call.body, _keepalive)))

    def force_release(self, call: Request) -> Any:
        """Handle `POST /admin/force_release`. Return a coroutine if the request is forwarded."""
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

    # Reads

    def _read(self, call: Request, consistency: str, view: Callable[[], object]) -> None:
        """Respond with the result of `view` once the requested consistency is reached."""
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
        """Serve a read whose response may be long enough to need incremental encoding."""
        try:
            if consistency == "linearizable":
                await self._service.confirmation()
        except NotLeader as e:
            refuse(call, e)
            return
        call.respond(await listing.in_steps(pieces(*self._service.view())))

    def validate(self, call: Request) -> None:
        """Handle `GET /validate`."""
        query = _query(call, ValidateQuery)
        valid = partial(self._service.validate, query.lock_name, query.fencing_token)
        self._read(call, "linearizable", lambda: {"valid": valid()})

    async def locks(self, call: Request) -> None:
        """Handle `GET /locks`."""
        query = _query(call, LocksQuery)
        await self._list(
            call,
            query.consistency,
            lambda machine, now_ms: listing.locks(machine, now_ms, query.most, query.after),
        )

    def lock(self, call: Request) -> Any:
        """Handle `GET /locks/{lock_name}`. Return a coroutine if the lock is large."""
        query = _query(call, ConsistencyQuery) if "?" in call.target else _LINEARIZABLE
        name = check_name(call.path_params["lock_name"], "lock_name")
        if self._service.is_crowded(name):
            return self._list(call, query.consistency, partial(listing.one, lock_name=name))
        self._read(call, query.consistency, partial(self._service.lock, name))
        return None

    async def wait_graph(self, call: Request) -> None:
        """Handle `GET /wait-graph`."""
        query = _query(call, WaitGraphQuery)
        await self._list(
            call,
            query.consistency,
            lambda machine, _: listing.wait_graph(machine, query.most),
        )

    async def overview(self, call: Request) -> None:
        """Handle `GET /overview`."""
        query = _query(call, OverviewQuery)
        await self._list(
            call,
            "stale",
            lambda machine, now_ms: overview(machine, now_ms, query.most, query.search),
        )

    # Administration

    async def transfer(self, call: Request) -> None:
        """Handle `POST /admin/transfer`."""
        body = json_body.decode(call.body, _transfer)
        leader_id = await self._service.operators.transfer(body.target)
        call.respond(_encode({"status": "transferred", "leader_id": leader_id}))

    async def members(self, call: Request) -> None:
        """Handle `POST /admin/members`."""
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
        """Handle `POST /admin/recover`."""
        left = await self._service.operators.recover(json_body.decode(call.body, _recover).lost)
        call.respond(_encode({"status": "recovered", "members": left}))


_LINEARIZABLE = ConsistencyQuery()


def _query(call: Request, struct: type[Q]) -> Q:
    """Parse the query string into `struct`. Raise `ApiError` (400) if it is invalid."""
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
    """Wrap an async handler so that `NotLeaderError` results in a redirect."""

    @wraps(handler)
    async def handle(call: Request) -> None:
        try:
            await handler(call)
        except NotLeader as e:
            refuse(call, e)

    return handle


def _answers(more: dict[int, str]) -> dict[int, str]:
    """Add the responses that most routes share to a route's OpenAPI description."""
    return {
        200: "Success",
        307: "This node is not the leader. The Location header points to the leader.",
        400: "Invalid request",
        **more,
        503: "There is no leader, or leadership was lost. If `definite` is false, the request "
        "may still take effect.",
    }


def routes(
    service: Service, most_waiting: int, neighbours: PeerProxy | None = None
) -> tuple[Route, ...]:
    """Return the lock manager's routes. The server adds the routes common to all services."""
    on = Handlers(service, most_waiting, neighbours)
    return (
        Route(
            "POST",
            "/acquire",
            on.acquire,
            "Acquire one lock, or several atomically",
            "write",
            body=AcquireBody,
            responses=_answers(
                {
                    409: "The lock is held or in use as another kind, the wait timed out or "
                    "would deadlock, or the lease was lost",
                    422: "The request ID was already used with a different body",
                }
            ),
        ),
        Route(
            "POST",
            "/release",
            on.release,
            "Release a lock",
            "write",
            body=ReleaseBody,
            responses=_answers({409: "The client does not hold the lock, or not with this token"}),
        ),
        Route(
            "POST",
            "/release_all",
            on.release_all,
            "Release all locks of a client",
            "write",
            body=ReleaseAllBody,
            responses=_answers({}),
        ),
        Route(
            "POST",
            "/keepalive",
            on.keepalive,
            "Renew a client's leases",
            "write",
            body=KeepaliveBody,
            responses=_answers({409: "At least one lease was lost. The others were renewed."}),
        ),
        Route(
            "GET",
            "/validate",
            on.validate,
            "Check whether a fencing token belongs to a current hold",
            query=ValidateQuery,
            responses=_answers({}),
        ),
        Route(
            "GET",
            "/locks",
            on.locks,
            "List the locks in use, with pagination",
            query=LocksQuery,
            responses=_answers({}),
        ),
        Route(
            "GET",
            "/locks/{lock_name}",
            on.lock,
            "Get the holders and waiters of a lock",
            query=ConsistencyQuery,
            responses=_answers({}),
        ),
        Route(
            "GET",
            "/wait-graph",
            on.wait_graph,
            "Get the wait-for graph",
            query=WaitGraphQuery,
            responses=_answers({}),
        ),
        Route(
            "GET",
            "/overview",
            on.overview,
            "Summarize the locks from this node's local state, most contended first",
            query=OverviewQuery,
            response_types=(Overview,),
            responses={200: "Success", 400: "Invalid request"},
        ),
        Route(
            "POST",
            "/admin/force_release",
            on.force_release,
            "Release a lock on behalf of its holders",
            "admin",
            body=ForceReleaseBody,
            query=ForwardQuery,
            responses=_answers({}),
        ),
        Route(
            "POST",
            "/admin/transfer",
            _redirects(on.transfer),
            "Transfer leadership",
            "admin",
            body=TransferBody,
            responses=_answers({409: "The transfer is not possible now"}),
        ),
        Route(
            "POST",
            "/admin/members",
            _redirects(on.members),
            "Add or remove a node",
            "admin",
            body=MembersBody,
            responses=_answers({409: "The change is not possible now"}),
        ),
        Route(
            "POST",
            "/admin/recover",
            _redirects(on.recover),
            "Recover from the permanent loss of a majority",
            "admin",
            body=RecoverBody,
            responses={
                200: "This node is the leader of the remaining members",
                400: "Invalid request",
                409: "The cluster has a leader, or one of the named nodes is reachable",
                503: "This node was not elected. Try another remaining node.",
            },
        ),
    )
