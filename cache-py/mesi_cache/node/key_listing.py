"""Listing of the keys that start with a prefix, across the whole cluster.

`clear` lists keys page by page and then deletes them. Every member reads its part of a page from
its store's index in a worker thread, so no read or write of a client ever scans.

A listing contains every key that had a value when it began and still has one. The cursor is the
last key of the previous page, so any node can continue a listing, even after a failover.

Redis also holds keys that no member has a record of. They are listed after the members' own keys,
because a write moves from a member to Redis and never in the other direction.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from mesi_cache.clock import now_ms
from mesi_cache.core.machine import Machine
from mesi_cache.core.step import Unavailable
from mesi_cache.node.executor import StepExecutor
from mesi_cache.node.queries import Queries
from mesi_cache.node.results import KeyPage
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.store import StoreUnavailableError
from mesi_cache.transport.peers import Peers
from mesi_cache.transport.wire import KeysRequest, KeysResponse

PAGE_SIZE = 2_000
REPLY_TIMEOUT_S = 1.5
MAX_RUNNING_LISTINGS = 64  # For one member. The loads of clients wait for the same thread.
# The first character of a cursor selects the source of the next page.
MEMBERS_PHASE, ORIGIN_PHASE = "m", "o"
_KEYS_ARE_MOVING = Unavailable(True, "Keys are moving between members")


class KeyListing:
    """Both sides of the listing protocol on one member."""

    def __init__(
        self,
        machine: Machine,
        memory: MainMemory,
        executor: StepExecutor,
        peers: Peers,
        queries: Queries,
    ) -> None:
        self._machine, self._me = machine, machine.settings.me
        self._memory = memory
        self._executor = executor
        self._peers = peers
        self._queries = queries
        queries.serve(KeysRequest, self._list_local_keys, MAX_RUNNING_LISTINGS)

    async def page(self, prefix: str, cursor: str) -> KeyPage | Unavailable:
        """Return the page of keys at `cursor`, which is "" for the first page."""
        if cursor.startswith(ORIGIN_PHASE):
            return await self._origin_page(prefix, cursor[1:])
        scope = self._scope()
        if scope is None:
            return _KEYS_ARE_MOVING
        request = KeysRequest(prefix, cursor[1:], 0, self._scope_id())
        parts = await asyncio.gather(*(self._request_keys(member, request) for member in scope[1]))
        listed, listed_ms = set[str](), dict[str, float]()
        for member, part in zip(scope[1], parts, strict=True):
            if isinstance(part, Unavailable):
                return part
            if part.keys is None:
                return _KEYS_ARE_MOVING
            listed.update(part.keys)
            listed_ms[member] = part.listed_ms
        if self._scope() != scope:
            return _KEYS_ARE_MOVING
        keys = sorted(listed)[:PAGE_SIZE]
        next_cursor = MEMBERS_PHASE + keys[-1] if len(keys) == PAGE_SIZE else ORIGIN_PHASE
        return KeyPage(keys, next_cursor, listed_ms)

    async def _origin_page(self, prefix: str, cursor: str) -> KeyPage | Unavailable:
        try:
            keys, next_cursor = await self._memory.store.list_origin_keys(prefix, cursor)
        except StoreUnavailableError as e:
            return Unavailable(True, f"The store is unavailable: {e}")
        return KeyPage(keys, None if next_cursor is None else ORIGIN_PHASE + next_cursor, {})

    async def _request_keys(self, member: str, request: KeysRequest) -> KeysResponse | Unavailable:
        if member not in (self._me, *self._peers.connected):
            return Unavailable(True, f"Member {member} is not connected")
        response = await self._queries.send(member, request, KeysResponse, REPLY_TIMEOUT_S)
        return response or Unavailable(True, f"Member {member} is not responding")

    async def _list_local_keys(self, request: KeysRequest) -> KeysResponse:
        """List this member's first matching keys, unless it may not have all of its keys.

        If the members disagreed on the assignment, a key could be missing from every part.
        """
        if self._scope_id() == request.scope:
            # If the file is busy or damaged, the response has no keys, and the caller retries.
            with suppress(StoreUnavailableError):
                keys = await self._memory.loader.list_keys(request.prefix, request.after, PAGE_SIZE)
                # A key is omitted as soon as its delete is logged, which a failure can still undo.
                is_durable = await self._executor.wait_until_durable(REPLY_TIMEOUT_S)
                if is_durable and self._scope_id() == request.scope:
                    return KeysResponse(request.request_id, keys, now_ms())
        return KeysResponse(request.request_id, None)

    def _scope(self) -> tuple[object, Sequence[str]] | None:
        """Return an ID of the assignment of keys and the members, or None while keys move."""
        members, replication = self._machine.membership.members, self._machine.replication
        view, at_ms = replication.view, now_ms()
        has_own_keys = self._me not in view.homes or self._machine.can_serve_as_home(at_ms)
        is_changing = members.previous or replication.is_retired
        if is_changing or not has_own_keys or at_ms >= replication.lease_until_ms:
            return None
        return (members.version, view.term), view.homes

    def _scope_id(self) -> str:
        scope = self._scope()
        return "moving" if scope is None else repr(scope[0])
