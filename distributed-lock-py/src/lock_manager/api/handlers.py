"""The handlers of the lock manager's HTTP routes."""

import asyncio
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import msgspec

from lock_manager.api import listing
from lock_manager.api.backup import (
    RestoreBody,
)
from lock_manager.api.backup_conversion import encode_backup, restore_command
from lock_manager.api.leader_routing import LeaderRouter, WaiterLimit
from lock_manager.api.overview import encode_overview
from lock_manager.api.response_schemas import (
    MembersResult,
    RaiseTokensResult,
    RecoverResult,
    TransferResult,
    Validity,
)
from lock_manager.api.responses import response_body
from lock_manager.api.schemas import (
    AcquireBody,
    ConsistencyQuery,
    ForceReleaseBody,
    ForwardQuery,
    KeepaliveBody,
    LocksQuery,
    MembersBody,
    OverviewQuery,
    RaiseTokensBody,
    RecoverBody,
    ReleaseAllBody,
    ReleaseBody,
    TransferBody,
    ValidateQuery,
    WaitGraphQuery,
    WatchQuery,
    WithdrawBody,
    acquire_command,
    check_name,
    keepalive_command,
    release_command,
)
from lock_manager.core.locks.commands import (
    Command,
    ForceRelease,
    RaiseTokens,
    ReleaseAll,
    Withdraw,
)
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.replies import Reply
from lock_manager.core.locks.views import holders_view
from lock_manager.node.pending import PendingRequest
from lock_manager.node.results import NotLeaderError
from lock_manager.node.service import NodeService
from lock_manager.node.token_floor import choose_token_floor
from lock_manager.vendor.nodekit.config.addresses import parse_address
from lock_manager.vendor.nodekit.config.settings import node_name
from lock_manager.vendor.nodekit.http import json_body
from lock_manager.vendor.nodekit.http.chunking import join_chunks
from lock_manager.vendor.nodekit.http.errors import ApiError
from lock_manager.vendor.nodekit.http.json_body import convert_query
from lock_manager.vendor.nodekit.http.request import Request
from lock_manager.vendor.nodekit.peers.forwarding import Forwarder

# The frequent requests reuse their decoders. The others use `_parse_body`.
_acquire_decoder = msgspec.json.Decoder(AcquireBody)
_release_decoder = msgspec.json.Decoder(ReleaseBody)
_keepalive_decoder = msgspec.json.Decoder(KeepaliveBody)


class CommandResponder:
    """A listener that sends the HTTP response for one command.

    Unlike a future, it responds in the same event loop iteration in which the reply is known.
    """

    __slots__ = ("_command", "_pending", "_request", "_router", "_service", "_waiter_limit")

    def __init__(
        self,
        service: NodeService,
        router: LeaderRouter,
        request: Request,
        waiter_limit: WaiterLimit | None,
    ) -> None:
        self._router = router
        self._service = service
        self._request = request
        self._waiter_limit = waiter_limit  # Set only if this request may wait for a lock.
        self._pending: PendingRequest | None = None

    def submit(self, command: Command) -> None:
        """Submit the command. Raise `NotLeaderError` or `ApiError` if it is not accepted."""
        self._command = command
        self._pending = self._service.submit(command, self)
        self._request.on_disconnect = self._on_disconnect
        if self._waiter_limit is not None:
            self._waiter_limit.waiting += 1

    def _on_disconnect(self) -> None:
        self._release_waiter_slot()
        if self._pending is not None:
            self._service.abandon(self._pending)

    def done(self) -> bool:
        """Return whether the response was sent or the client has disconnected."""
        return not self._request.is_open

    def set_result(self, reply: Reply, /) -> None:
        """Send the response for a reply."""
        request, pending = self._request, self._pending
        self._release_waiter_slot()
        if pending is not None:
            # A callback that refers to this object would keep the request in a reference cycle.
            request.on_disconnect = partial(self._service.abandon, pending)
        try:
            body = msgspec.json.encode(response_body(self._command, reply))
        except ApiError as error:
            request.reject(error)
            return
        request.respond(body)

    def set_exception(self, error: Exception, /) -> None:
        """Send the response for an error."""
        self._release_waiter_slot()
        self._router.respond_with_error(self._request, error)

    def _release_waiter_slot(self) -> None:
        if self._waiter_limit is not None:
            self._waiter_limit.waiting -= 1
            self._waiter_limit = None


class Handlers:
    """The request handlers. Async handlers must be wrapped with `LeaderRouter.wrap`."""

    def __init__(
        self,
        service: NodeService,
        router: LeaderRouter,
        waiter_limit: WaiterLimit,
        forwarder: Forwarder | None,
    ) -> None:
        self._router = router
        self._service = service
        self._forwarder = forwarder
        self._waiter_limit = waiter_limit

    # Writes

    def _submit(
        self, request: Request, command: Command, waiter_limit: WaiterLimit | None = None
    ) -> None:
        """Submit a command and respond with its reply."""
        try:
            CommandResponder(self._service, self._router, request, waiter_limit).submit(command)
        except NotLeaderError as error:
            self._router.respond_with_error(request, error)

    def acquire(self, request: Request) -> None:
        """Handle `POST /acquire`."""
        command = acquire_command(json_body.decode(request.body, _acquire_decoder))
        holds_connection = command.wait_ms and not request.shares_connection
        waiter_limit = self._waiter_limit if holds_connection else None
        if waiter_limit is not None:
            waiter_limit.check()
        self._submit(request, command, waiter_limit)

    def withdraw(self, request: Request) -> None:
        """Handle `POST /withdraw`."""
        body = _parse_body(request, WithdrawBody)
        client_id = check_name(body.client_id, "client_id")
        self._submit(request, Withdraw(client_id, check_name(body.request_id, "request_id")))

    def release(self, request: Request) -> None:
        """Handle `POST /release`."""
        self._submit(request, release_command(json_body.decode(request.body, _release_decoder)))

    def release_all(self, request: Request) -> None:
        """Handle `POST /release_all`."""
        body = _parse_body(request, ReleaseAllBody)
        self._submit(request, ReleaseAll(check_name(body.client_id, "client_id")))

    def keepalive(self, request: Request) -> None:
        """Handle `POST /keepalive`."""
        self._submit(request, keepalive_command(json_body.decode(request.body, _keepalive_decoder)))

    def force_release(self, request: Request) -> Any:
        """Handle `POST /admin/force_release`. Return a coroutine if the request is forwarded."""
        body = _parse_body(request, ForceReleaseBody)
        name = check_name(body.lock_name, "lock_name")
        try:
            CommandResponder(self._service, self._router, request, None).submit(
                ForceRelease(name, body.reason, body.client_id or "")
            )
        except NotLeaderError as error:
            if (
                error.leader
                and self._forwarder
                and convert_query(request.query(), ForwardQuery).forward
            ):
                request.target = request.target.partition("?")[0]  # It is forwarded only once.
                return self._forwarder.forward(request, error.leader)
            self._router.respond_with_error(request, error)
        return None

    # Reads

    def _respond_to_read(
        self, request: Request, consistency: str, build_body: Callable[[], object]
    ) -> None:
        """Respond with the result of `build_body` once the requested consistency is reached."""
        if consistency == "stale":
            request.respond(msgspec.json.encode(build_body()))
            return
        try:
            confirmation = self._service.confirm_read()
        except NotLeaderError as error:
            self._router.respond_with_error(request, error)
            return

        def on_confirmed(future: asyncio.Future[None]) -> None:
            if future.cancelled():
                return
            error = future.exception()
            if error is None:
                request.respond(msgspec.json.encode(build_body()))
            else:
                self._router.respond_with_error(request, error)

        request.on_disconnect = confirmation.cancel
        confirmation.add_done_callback(on_confirmed)

    async def _respond_with_list(
        self,
        request: Request,
        consistency: str,
        encode_chunks: Callable[[LockMachine, int], Iterator[bytes]],
    ) -> None:
        """Serve a read whose response may be long enough to need incremental encoding."""
        if consistency == "linearizable":
            await self._service.confirm_read()
        request.respond(await join_chunks(encode_chunks(*self._service.state_and_time())))

    def validate(self, request: Request) -> None:
        """Handle `GET /validate`."""
        query = convert_query(request.query(), ValidateQuery)
        is_valid = partial(self._service.validate, query.lock_name, query.fencing_token)
        self._respond_to_read(request, "linearizable", lambda: Validity(is_valid()))

    async def locks(self, request: Request) -> None:
        """Handle `GET /locks`."""
        query = convert_query(request.query(), LocksQuery)
        await self._respond_with_list(
            request,
            query.consistency,
            lambda machine, now_ms: listing.encode_locks(machine, now_ms, query.most, query.after),
        )

    def lock(self, request: Request) -> Any:
        """Handle `GET /locks/{lock_name}`. Return a coroutine if the lock is large."""
        query = (
            convert_query(request.query(), ConsistencyQuery)
            if "?" in request.target
            else _LINEARIZABLE
        )
        name = check_name(request.path_params["lock_name"], "lock_name")
        if self._service.is_large_lock(name):
            respond = partial(
                self._respond_with_list,
                consistency=query.consistency,
                encode_chunks=partial(listing.encode_lock, lock_name=name),
            )
            return self._router.wrap(respond)(request)
        self._respond_to_read(request, query.consistency, partial(self._service.lock_view, name))
        return None

    async def watch(self, request: Request) -> None:
        """Handle `GET /watch`."""
        query = convert_query(request.query(), WatchQuery)
        name, service = check_name(query.lock_name, "lock_name"), self._service
        connections = 0 if request.shares_connection else 1
        if query.version and query.wait_ms and connections:
            self._waiter_limit.check()
        self._waiter_limit.waiting += connections
        try:
            await service.confirm_read()
            async with asyncio.timeout(query.wait_ms / 1000):
                view = await service.wait_for_holders(name, query.version)
        except TimeoutError:
            machine, now_ms = service.state_and_time()
            view = holders_view(machine, name, now_ms)
        finally:
            self._waiter_limit.waiting -= connections
        request.respond(msgspec.json.encode(view))

    async def wait_graph(self, request: Request) -> None:
        """Handle `GET /wait-graph`."""
        query = convert_query(request.query(), WaitGraphQuery)
        await self._respond_with_list(
            request,
            query.consistency,
            lambda machine, _: listing.encode_wait_graph(machine, query.most),
        )

    async def overview(self, request: Request) -> None:
        """Handle `GET /overview`."""
        query = convert_query(request.query(), OverviewQuery)
        await self._respond_with_list(
            request,
            "stale",
            lambda machine, now_ms: encode_overview(machine, now_ms, query.most, query.search),
        )

    # Administration

    async def transfer(self, request: Request) -> None:
        """Handle `POST /admin/transfer`."""
        body = _parse_body(request, TransferBody)
        leader_id = await self._service.admin.transfer(body.target)
        request.respond(msgspec.json.encode(TransferResult("transferred", leader_id)))

    async def members(self, request: Request) -> None:
        """Handle `POST /admin/members`."""
        body = _parse_body(request, MembersBody)
        admin = self._service.admin
        if body.action == "remove":
            position = await admin.remove(body.id, force=body.force)
            result = MembersResult("removed", body.id, position)
        else:
            name = _parse_field("id", node_name, body.id)
            raft_addr = _parse_field("raft_addr", parse_address, body.raft_addr)
            http_addr = _parse_field("http_addr", parse_address, body.http_addr)
            position = await admin.add(name, str(raft_addr), str(http_addr))
            result = MembersResult("added", body.id, position)
        request.respond(msgspec.json.encode(result))

    async def recover(self, request: Request) -> None:
        """Handle `POST /admin/recover`."""
        body = _parse_body(request, RecoverBody)
        remaining, min_token = await self._service.admin.recover(body.lost, body.min_fencing_token)
        request.respond(msgspec.json.encode(RecoverResult("recovered", remaining, min_token)))

    async def raise_tokens(self, request: Request) -> None:
        """Handle `POST /admin/raise_tokens`."""
        body = _parse_body(request, RaiseTokensBody)
        await self._service.confirm_read(allow_empty=True)
        machine, _ = self._service.state_and_time()
        token_floor = choose_token_floor(machine.table.last_token, body.min_fencing_token)
        applied: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self._service.submit(RaiseTokens(token_floor), applied)
        await applied
        request.respond(msgspec.json.encode(RaiseTokensResult("raised", token_floor + 1)))

    async def backup(self, request: Request) -> None:
        """Handle `GET /admin/backup`."""
        await self._service.confirm_read()
        snapshot = await self._service.capture_snapshot()
        request.respond(await join_chunks(encode_backup(snapshot)))

    def restore(self, request: Request) -> None:
        """Handle `POST /admin/restore`."""
        self._submit(request, restore_command(_parse_body(request, RestoreBody)))


_LINEARIZABLE = ConsistencyQuery()


def _parse_body[T](request: Request, struct: type[T]) -> T:
    return json_body.decode(request.body, msgspec.json.Decoder(struct))


def _parse_field[T](field: str, parse: Callable[[str], T], value: str | None) -> T:
    """Parse a field of the body. Raise `ApiError` (400) if it is missing or invalid."""
    if value is None:
        raise ApiError(400, "Missing field", field=field)
    try:
        return parse(value)
    except ValueError as error:
        raise ApiError(400, "Invalid field", field=field, detail=str(error)) from None
