"""The handler of `GET /watch`, and the access of one watch to the node's data and audit log."""

from collections.abc import Sequence

from aiohttp import web

from secure_store.api.keys.watch import EventId, Watcher
from secure_store.api.keys.watch_events import KeyEvent
from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import RequestContext
from secure_store.api.schemas import WatchQuery, validate_prefix
from secure_store.api.service import Availability
from secure_store.core.access.policy import CompiledRules
from secure_store.core.access.watch_scope import UNRESTRICTED, compute_scope
from secure_store.core.keyspace import kv
from secure_store.core.keyspace.changes import Change, PutValue
from secure_store.core.replication.records import Position
from secure_store.vendor.nodekit.http.json_body import convert_query


async def watch(context: RequestContext, request: web.BaseRequest) -> web.StreamResponse:
    """Stream changes to the keys under a prefix."""
    query = convert_query(context.query(), WatchQuery)
    prefix = context.key = validate_prefix(query.prefix, "prefix")
    service, principal = context.service, context.principal
    access.check_read_from(context)
    service.watches.check_capacity()
    watcher = Watcher(
        WatchSource(context, prefix),
        lambda: service.authenticator.is_still_valid(principal),
        principal,
        now_ms=service.clock.now_ms,
        needs_primary=context.headers.get("X-Read-From") == "primary",
    )
    access.audit_request(context, 200)
    last_id = context.headers.get("Last-Event-ID", "")
    return await service.watches.serve(request, watcher, lambda _: watcher.start(last_id))


class WatchSource:
    """The node, as seen by one watch."""

    def __init__(self, context: RequestContext, prefix: str) -> None:
        self._context = context
        self._service = context.service
        self._prefix = prefix
        # The latest scope and its rules. Every login checks the scope, so it has to be cached.
        self._scope = UNRESTRICTED
        self._scope_rules: list[CompiledRules] = []

    def select(self, events: Sequence[KeyEvent]) -> list[KeyEvent]:
        """Return the events for the keys under the watched prefix that the token may read."""
        keys = {event.change.key for event in events if event.change.key.startswith(self._prefix)}
        if not keys:
            return []
        keys = self._service.authorizer.select_allowed(self._context.principal, "read", keys)
        return [event for event in events if event.change.key in keys]

    def scope(self) -> str:
        """Return the current scope of the watch."""
        policies = self._service.view.policies
        role_sets = self._service.authorizer.role_sets(self._context.principal)
        if (rules := list(map(policies.compiled, role_sets))) != self._scope_rules:
            self._scope = compute_scope(self._prefix, map(policies.rules, role_sets))
            self._scope_rules = rules
        return self._scope

    def count_watchers(self) -> int:
        """Return the number of open watches, including this one."""
        return len(self._service.watches.subscribers)

    def position(self) -> Position | None:
        """Return the position of the last decided record, or None if it is not known."""
        return self._service.reader.position()

    def records_after(self, event: EventId) -> list[tuple[tuple[Change, ...], Position]] | None:
        """Return the records decided after an event, or None if they cannot be replayed."""
        return self._service.reader.records_after(event.seq, event.hash_digits)

    def can_serve(self) -> bool:
        """Return False if every read would get a 503."""
        service = self._service
        return (
            service.routing.availability() is Availability.SERVING
            and service.audit.unavailable_reason() is None
        )

    def is_unconfirmed(self, key: str) -> bool:
        """Return whether a read of the key would wait for a write from before a restart."""
        return self._service.reader.is_unconfirmed(key)

    def must_withhold(self, event: KeyEvent, now_ms: int) -> bool:
        """Return whether the event sets a value that a read would no longer return."""
        if not isinstance(event.change, PutValue):
            return False
        if event.checked_revision != (revision := self._service.watches.revision):
            event.readable_version = self._find_readable(event.change, now_ms)
            event.checked_revision = revision
        return event.readable_version is None or not event.readable_version.is_readable(now_ms)

    def _find_readable(self, change: PutValue, now_ms: int) -> kv.Version | None:
        """Return the change's version if a read of that version returns the change's value."""
        service = self._service
        try:
            if service.reader.is_readable(change.key, change.version, change.value):
                return kv.find_readable(service.view.state(change.key), change.version, now_ms)
        except Exception as error:
            # After damage, the client receives `lost`, and its read of the key reports the error.
            if not service.disk.report_error(error):
                raise
        return None

    def audit(self, events: Sequence[KeyEvent]) -> None:
        """Record in the audit log that these values are being sent."""
        context, audit_key = self._context, self._service.audit_access.audit_key
        for event in events:
            event.audit_key = event.audit_key or audit_key(event.change.key)
        self._service.audit.append(
            "watch/values",
            addr=context.remote,
            outcome="allowed",
            request_id=context.request_id,
            status=200,
            who=context.principal.name,
            key=" ".join(event.audit_key for event in events),
            name=context.principal.token_name,
            roles=",".join(context.principal.roles),
            detail="versions=" + ",".join(str(event.change.version) for event in events),
        )
