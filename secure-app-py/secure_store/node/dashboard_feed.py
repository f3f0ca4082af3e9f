"""The server-sent events that feed the dashboard.

* `state`: the body of `GET /status`, once per second. For the charts, it also has some `counters`
  of `GET /metrics`, which any token may read, and the monotonic time `clock_ms`.
* `keys`: the changed or expired keys that the subscriber may list. `there` maps each name to
  whether the key now exists. Values are never sent.
* `rights`: a notice that a policy has changed, so the dashboard must reload its permissions.
* `lines`: the most recent audit entries and then new ones, if the subscriber may read them.

No work is done while no dashboard is open. The peer's dashboard receives the same events through
`transport/peer_proxy.py`, with its user's own token.
"""

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

import msgspec

from secure_store.core.internal_keys import INTERNAL_PREFIX
from secure_store.core.keyspace.changes import Change, Destroy, MarkDeleted, PutPolicy, PutValue
from secure_store.metrics import Metrics
from secure_store.node.audit_access import AuditAccess
from secure_store.node.authorizer import Authorizer
from secure_store.node.events import EventHub, Subscriber
from secure_store.node.health import Health
from secure_store.node.key_reader import KeyReader
from secure_store.storage.audit.audit_log import AuditLog
from secure_store.transport.peer_proxy import PeerProxy
from secure_store.vendor.nodekit.system.tasks import start_restarting

PUSH_INTERVAL_S = 0.5
PUSHES_PER_STATE = 2
MAX_KEYS = 100  # If more keys have changed, the dashboard reloads its list.
MAX_EXPIRED_KEYS = 500
MAX_LINES = 100
MAX_EARLIER_LINES = 5_000  # With a scrape every 15 s, this reaches back 20 hours.
# Unlike `requests`, these do not count health checks, which every dashboard sends once per second.
_CHARTED_COUNTERS = ("gets", "writes", "forbidden", "unauthenticated", "throttled")


class _Entry(msgspec.Struct):
    seq: int
    action: str = ""
    outcome: str = ""


_entry_decoder = msgspec.json.Decoder(_Entry)


def _is_scrape(line: bytes) -> bool:
    entry = _entry_decoder.decode(line)
    return entry.action == "metrics" and entry.outcome == "allowed"


@dataclass(kw_only=True)
class DashboardFeed:
    """The publisher of dashboard events."""

    node_id: str
    events: EventHub
    health: Health
    metrics: Metrics
    reader: KeyReader
    authorizer: Authorizer
    audit: AuditLog
    audit_access: AuditAccess
    peer_proxy: PeerProxy
    _changed_keys: dict[str, None] = field(default_factory=dict)  # Used as an ordered set.
    # The expired versions at the last push.
    _expired: set[tuple[str, int]] = field(default_factory=set)
    _push_task: asyncio.Task[None] | None = None

    def on_subscribe(self, subscriber: Subscriber) -> None:
        """Send the initial state to a new subscriber, and start pushing updates."""
        if subscriber.has_requested("state"):
            subscriber.send_event("state", self._build_state())
        if self._push_task is None or self._push_task.done():
            self._push_task = start_restarting("dashboard updates", self._push_loop)

    @contextmanager
    def relay_peer_events(
        self, subscriber: Subscriber, headers: Mapping[str, str]
    ) -> Iterator[None]:
        """Relay the peer's dashboard events to a subscriber, using the subscriber's token."""
        target = "/events?kinds=state,lines&here=true"
        follow = partial(self.peer_proxy.follow, target, headers["Authorization"], subscriber.put)
        proxy_task = start_restarting("peer events", follow)
        try:
            yield
        finally:
            proxy_task.cancel()

    def on_decided(self, changes: Sequence[Change]) -> None:
        """Collect the keys that a decided record changes, and announce policy changes."""
        if not (self.events.subscribers and self.events.subscribers_of("keys")):
            return
        for change in changes:
            match change:
                case PutValue() | MarkDeleted() | Destroy():
                    self._note_change(change.key)
                case PutPolicy():
                    self.on_rights_changed()
                case _:
                    pass

    def _note_change(self, key: str) -> None:
        if len(self._changed_keys) <= MAX_KEYS and not key.startswith(INTERNAL_PREFIX):
            self._changed_keys[key] = None

    def on_rights_changed(self) -> None:
        """Make the open dashboards reload their permissions."""
        for subscriber in self.events.subscribers_of("keys"):
            subscriber.send_event("rights", {})

    def _build_state(self) -> dict[str, object]:
        return {
            **self.health.status(),
            "counters": {name: getattr(self.metrics, name) for name in _CHARTED_COUNTERS},
            "clock_ms": round(1000 * asyncio.get_running_loop().time()),
        }

    async def _push_loop(self) -> None:
        push_count = 0
        while any(subscriber.kinds is not None for subscriber in self.events.subscribers):
            await asyncio.sleep(PUSH_INTERVAL_S)
            push_count = (push_count + 1) % PUSHES_PER_STATE
            if push_count == 0 and (subscribers := self.events.subscribers_of("state")):
                state = self._build_state()
                for subscriber in subscribers:
                    subscriber.send_event("state", state)
            self._push_keys()
            await self._push_audit_lines()

    def _push_keys(self) -> None:
        # A value is unreadable once it expires, but the write that removes it can come much later.
        expired = set(self.reader.expired_versions(MAX_EXPIRED_KEYS))
        for key, _ in expired - self._expired:
            self._note_change(key)
        self._expired = expired
        keys, self._changed_keys = list(self._changed_keys), {}
        if not keys:
            return
        has_more = len(keys) > MAX_KEYS
        existence = {key: self._exists(key) for key in keys[:MAX_KEYS]}
        for subscriber in self.events.subscribers_of("keys"):
            visible = {
                key: exists
                for key, exists in existence.items()
                if self.authorizer.allows(subscriber.principal, "list", key)
            }
            if visible or has_more:
                subscriber.send_event("keys", {"there": visible, "more": has_more})

    def _exists(self, key: str) -> bool:
        versions = self.reader.history(key) or ()
        return any(version.readable for version in versions[-1:])

    async def _read_earlier(self, last_seq: int, count: int) -> list[msgspec.Raw]:
        """Return the last `count` audit entries up to `last_seq` that are not scrapes."""
        limit = min(last_seq, MAX_EARLIER_LINES)
        if not (count and limit):
            return []
        lines = await self.audit_access.entries(last_seq - limit, limit)
        return [msgspec.Raw(line) for line in lines if not _is_scrape(line)][-count:]

    async def _push_audit_lines(self) -> None:
        newest_seq = self.audit.seq
        subscribers = [
            subscriber
            for subscriber in self.events.subscribers_of("lines")
            if subscriber.line_seq < newest_seq
            and self.authorizer.allows(subscriber.principal, "audit", "audit")
        ]
        if not subscribers:
            return
        # A subscriber that falls behind gets the newest entries and a count of the missed ones.
        after_seq = max(
            0, min(subscriber.line_seq for subscriber in subscribers), newest_seq - MAX_LINES
        )
        raw_lines = await self.audit_access.entries(after_seq, MAX_LINES)
        earlier_lines = []
        if any(subscriber.line_seq < 0 for subscriber in subscribers):
            # The dashboard hides scrapes, which may be all the recent entries of an idle store.
            earlier_lines = await self._read_earlier(after_seq, sum(map(_is_scrape, raw_lines)))
        lines = [(_entry_decoder.decode(line).seq, msgspec.Raw(line)) for line in raw_lines]
        for subscriber in subscribers:
            entries = [line for seq, line in lines if seq > subscriber.line_seq]
            if subscriber.line_seq < 0:
                entries = earlier_lines + entries
            # `line_seq` is -1 for a new subscriber, which has missed nothing.
            missed = 0 if subscriber.line_seq < 0 else max(0, after_seq - subscriber.line_seq)
            subscriber.send_event(
                "lines", {"node": self.node_id, "entries": entries, "missed": missed}
            )
            subscriber.line_seq = max(lines[-1][0] if lines else newest_seq, subscriber.line_seq)
