"""The only file where the rooms meet: what the api asks for, done with engine, view, audit and
keys."""

from __future__ import annotations

import asyncio
import hmac
import logging
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from secure_store import explain
from secure_store.api.events import EventHub, Subscriber
from secure_store.api.service import Listing, PromotionRefused, RotationRefused, VersionInfo
from secure_store.api.watch import WatchHub, event_id, parse_event_id
from secure_store.config import Config, ConfigError, typed
from secure_store.core import plan
from secure_store.core.changes import (
    Change,
    PutToken,
    RevokeToken,
)
from secure_store.core.cluster_clock import ConservativeClock
from secure_store.core.effects import PromotionResult
from secure_store.core.kv import KeyState
from secure_store.core.limiter import AuthFailureLimiter
from secure_store.core.messages import DISK_FULL, Role
from secure_store.core.pair import PairState
from secure_store.core.policy import PolicySet, Rule, Verb
from secure_store.core.privilege_check import exceeds_permissions
from secure_store.core.records import Position
from secure_store.core.tokens import Principal, plain_hash, token_hash
from secure_store.metrics import Metrics
from secure_store.node import status as report
from secure_store.node.audit_checkpoints import AuditCheckpoints, log_id_of
from secure_store.node.audit_outbox import AuditOutbox
from secure_store.node.cursor import open_cursor, seal_cursor
from secure_store.node.dashboard_feed import Showing
from secure_store.node.engine import Engine, clock_ms, wall_ms
from secure_store.node.expiry import Sweeper
from secure_store.storage.audit_files import read_entries, search_entries
from secure_store.storage.audit_log import AuditLog, AuditUnavailableError
from secure_store.storage.database import Database
from secure_store.storage.disk_reserve import DiskReserve
from secure_store.storage.keyring import replace_master
from secure_store.storage.reencryption import ReencryptionJob
from secure_store.storage.view import StoreView
from secure_store.transport.peer_proxy import OtherNode
from secure_store.transport.tls import Tls
from secure_store.vendor.nodekit.observability.explain import Explainer

log = logging.getLogger(__name__)

OPEN_WAIT_S = 1.0
MAX_SCAN = 2_000
MAX_DATA_KEYS = 16
MAX_KNOWN = 4_096
MAX_SEARCHED = 10_000  # lines of the audit log that one search looks at
WARNINGS = frozenset({"apart", "audit_lost", "quarantined", "refused", "turned_away", "went_alone"})


class Node:
    """Implements api.service.Service and engine.Owner."""

    def __init__(
        self,
        config: Config,
        state: PairState,
        database: Database,
        tls: Tls,
        *,
        static_tokens: dict[bytes, Principal],
        base_roles: dict[str, tuple[Rule, ...]] | None,
        on_fatal: Callable[[str], None],
    ) -> None:
        keyring = database.keyring
        open_reader = partial(Database, database.path, keyring)
        self._config = config
        self.node_id = config.node_id
        self.metrics = Metrics()
        self.events = EventHub()
        self.watches = WatchHub()
        self.limiter = AuthFailureLimiter()
        self._view = StoreView(open_reader(), base_roles)
        self.audit = audit = AuditLog(
            config.node_id,
            log_id_of(keyring),
            keyring,
            config.audit_files,
            on_state=self.on_audit_state,
            on_lost=self.on_audit_lost,
            known_seq=database.load_watermark().line,
        )
        self._keyring = keyring
        self._static = static_tokens
        self.on_fatal = on_fatal
        self.checkpoints = AuditCheckpoints(config, audit, keyring)
        self._space = DiskReserve(config.data_dir)
        self._resealing = False
        self._rotating: asyncio.Task[int] | None = None
        self._sweeper: Sweeper | None = None
        self._hmac_keys = config.audit_keys == "hmac"
        self.outbox = AuditOutbox(config.node_id, audit)
        self._showing = Showing(self, self.events)
        self._other = OtherNode(tls, lambda: state.desired.peer_url or config.replica or "")
        # Names of keys are for those who may read the log, not for all who may listen to /events.
        self.lecture = Explainer(log, lambda *_, **__: None)
        self._known: dict[bytes, Principal] = {}  # by a token's hash; void with any change of one
        self.engine = Engine(
            state,
            self,
            self._view,
            open_reader,
            replica_flag=config.replica,
            slow_motion=config.classroom,
        )

    def begin(self, agreed: ConservativeClock) -> None:
        """What goes on by itself, once the engine runs."""
        self.reseal()
        self._sweeper = Sweeper(
            self._config.node_id,
            self._view,
            self.engine,
            self.metrics,
            note=self.system_note,
            audit_key=self.audit_key,
            now_ms=lambda: agreed.update(wall_ms(), clock_ms()),
        )

    # --- who, and may they --------------------------------------------------------------------

    def authenticate(self, token: str) -> Principal | None:
        """Who holds this token; None if nobody may use it. Both hashes are always computed, so that
        unknown and revoked take the same time."""
        view = self._view
        digest = plain_hash(token)
        known = self._known.get(digest)
        if (
            known is not None
            and not self.engine.state.has_unconfirmed_tail()
            and not 0 < known.expires_ms <= wall_ms()
        ):
            return known
        static = self._static.get(digest)
        hashed = token_hash(view.token_key or b"", token)
        found = view.tokens.find(hashed, wall_ms())
        if found is not None and self.engine.state.has_unconfirmed_tail():
            found = view.head_tokens.find(hashed, wall_ms())  # a revocation may be open: it counts
        principal = static or found
        if principal is not None and principal.uses_left < 0:
            if len(self._known) >= MAX_KNOWN:
                self._known.clear()
            self._known[digest] = principal
        return principal

    def is_still_valid(self, principal: Principal) -> bool:
        """Whether an open stream of this principal may go on."""
        if not principal.accessor:
            return True
        token = self._view.tokens.by_accessor.get(principal.accessor)
        return token is not None and not (token.expires_ms and wall_ms() >= token.expires_ms)

    def allows(self, principal: Principal, verb: Verb, key: str) -> bool:
        allowed = _grants(self._view.policies, principal, verb, key)
        if (
            allowed and self.engine.state.has_unconfirmed_tail()
        ):  # a stricter policy may be open: it counts
            return _grants(self._view.head_policies, principal, verb, key)
        return allowed

    def tell_stranger(self, action: str) -> None:
        self.lecture.event(f"DENIED nobody: {action} (no valid token)")

    def tell_denied(self, principal: Principal, verb: Verb, key: str) -> None:
        self.lecture.event(
            explain.denied(self._view.policies, principal, verb, key, self.audit_key(key))
        )

    def outranks(self, principal: Principal, roles: tuple[str, ...]) -> bool:
        """Whether these roles may do anything that the principal may not."""
        policies = self._view.policies
        wanted = policies.compiled(roles)
        bounds = (principal.roles, *principal.ceilings)
        return any(exceeds_permissions(wanted, policies.compiled(bound)) for bound in bounds)

    def is_primary_here(self) -> bool:
        return self.engine.state.desired.role is not Role.REPLICA

    def primary_url(self) -> str | None:
        return self.engine.state.desired.peer_url or self._config.primary

    # --- reads --------------------------------------------------------------------------------

    def read(self, key: str, version: int | None) -> tuple[int, bytes] | None:
        """(version, JSON text), or None."""
        if version is None:
            return self._view.current(key, wall_ms())
        state = self._view.state(key)
        found = state.find(version) if state is not None else None
        if found is None or not found.is_readable(wall_ms()):
            return None
        text = self._view.value(key, version)
        return None if text is None else (version, text)

    def is_unsettled(self) -> bool:
        """Whether a restart leaves anything open (see `settled`)."""
        return self.engine.state.has_unconfirmed_tail()

    async def settled(self, key: str, *, prefix: bool = False) -> None:
        """Wait, up to 1 s, while a restart leaves open what was last written to this key (or to
        keys with this prefix); raises OutcomeUnknown if it stays open."""
        state = self.engine.state
        if not state.has_unconfirmed_tail():
            return
        is_open = self._view.has_undecided_under if prefix else self._view.has_undecided
        deadline = time.monotonic() + OPEN_WAIT_S
        while state.has_unconfirmed_tail() and is_open(key, state.visible_seq):
            if time.monotonic() >= deadline:
                raise plan.OutcomeUnknownError("The last write to this key is not decided yet")
            await asyncio.sleep(0.01)

    def list_keys(
        self, principal: Principal, prefix: str, after: str, limit: int, *, deleted: bool = False
    ) -> Listing:
        """Readable keys that the principal may list (`deleted`: and others); `next` says where to
        go on, if anywhere: it names no other key."""
        keys: list[str] = []
        now_ms = wall_ms()
        for scanned, (key, state) in enumerate(self._view.scan(prefix, after), 1):
            if (deleted or state.newest.is_readable(now_ms)) and self.allows(
                principal, "list", key
            ):
                if len(keys) == limit:
                    return Listing(tuple(keys), keys[-1])
                keys.append(key)
            elif scanned >= MAX_SCAN:  # a long stretch of deleted or other people's keys
                return Listing(tuple(keys), seal_cursor(self._view.token_key or b"", key))
        return Listing(tuple(keys), None)

    def cursor_key(self, after: str) -> str | None:
        """The key in a `next` that is no key; None if `after` is none of those."""
        return open_cursor(self._view.token_key or b"", after)

    def key_state(self, key: str) -> KeyState | None:
        return self._view.state(key)

    def history(self, key: str) -> tuple[VersionInfo, ...] | None:
        state = self._view.state(key)
        if state is None or not state.newest.number:  # (it has settings, and was never written)
            return None
        now_ms = wall_ms()
        return tuple(
            VersionInfo(
                v.number,
                v.created_ms,
                v.expires_ms or None,
                v.deleted_ms or None,
                v.destroyed,
                v.is_readable(now_ms),
            )
            for v in state.versions
        )

    def tokens(self) -> tuple[PutToken, ...]:
        return tuple(self._view.tokens.by_accessor.values())

    def policies(self) -> dict[str, tuple[Rule, ...]]:
        return self._view.policies.roles

    def watch_position(self) -> bytes:
        """Where a watch begins, for who comes back before it has seen an event."""
        position = self._view.position(self.engine.state.visible_seq)
        return b"" if position is None else b"id: %s\n\n" % event_id(position)

    def changes_after(self, last_id: str) -> list[tuple[tuple[Change, ...], Position]] | None:
        """What was decided since the event of this id; None if that cannot be told."""
        parsed = parse_event_id(last_id)
        if parsed is None:
            return None
        return self._view.decided_after(*parsed, self.engine.state.visible_seq)

    # --- writes -------------------------------------------------------------------------------

    def _is_full(self) -> bool:
        is_short = self._space.is_full(time.monotonic(), is_primary=self.is_primary_here())
        return is_short or self.engine.writer.is_full

    def cannot_follow(self) -> bool:
        """Whether this is a replica without room."""
        return not self.is_primary_here() and self._is_full()

    def _refuse_unless_repeated(self, write: plan.Write) -> None:
        """The repetition of a write that was done must not be told that it was not."""
        again = write.idempotency
        if again is None or self._view.head_cached_response(again.scope_hash) is None:
            raise plan.WriteRejectedError(DISK_FULL, not_primary=False)

    async def write(self, write: plan.Write) -> plan.WriteResult:
        metrics = self.metrics
        metrics.writes += 1
        try:
            if self._is_full() and (
                self.engine.writer.is_full or any(isinstance(op, plan.SetOp) for op in write.ops)
            ):
                self._refuse_unless_repeated(write)
            written = await self.engine.write(write)
        except plan.WriteRejectedError:
            metrics.writes_rejected += 1
            raise
        except plan.OutcomeUnknownError:
            metrics.writes_unknown += 1
            raise
        metrics.writes_degraded += written.degraded
        if written.audit_seq and (filed := self.audit.wait_written(written.audit_seq)) is not None:
            try:
                await filed
            except AuditUnavailableError:
                raise plan.OutcomeUnknownError("Audit log unavailable") from None
        return written

    async def founded(self) -> None:
        """The store's first record holds the key of all hashes: wait for it. Raises Rejected."""
        if self._view.token_key is not None:
            return
        await self.engine.write(plan.Write((), lambda _: b""))  # a first write founds it
        if self._view.token_key is None:
            raise plan.WriteRejectedError("The store is not founded yet", not_primary=False)

    def new_token_hash(self, token: str) -> bytes:
        return token_hash(self._view.token_key or b"", token)

    def scope_hash(self, principal: Principal, idempotency_key: str) -> bytes:
        key = self._view.token_key or b""
        scope = principal.name.encode() + b"\0" + idempotency_key.encode()
        return hmac.digest(key, b"idempotency\0" + scope, "sha256")

    async def promote(self, *, force: bool) -> PromotionResult:
        promotion = await self.engine.promote(force=force)
        if not promotion.ok:
            raise PromotionRefused(promotion)
        return promotion

    async def rotate(self, *, master: bool) -> int:
        """A new data key (and master key): what is sealed from now on is under it, what was sealed
        before comes under it in the background. Gives its number; raises RotationRefused."""
        if len(self._keyring.key_ids) >= MAX_DATA_KEYS:
            raise RotationRefused(f"{MAX_DATA_KEYS} data keys are kept: {typed('doctor')} says why")
        if self._rotating is not None and not self._rotating.done():
            raise RotationRefused("another one is just being begun")
        self._rotating = asyncio.create_task(self._rotate(master=master), name="rotation")
        return await asyncio.shield(self._rotating)  # who asked may hang up; it is done whole

    async def _rotate(self, *, master: bool) -> int:
        path = self._config.master_key_path
        try:
            if master:
                number = await asyncio.to_thread(replace_master, self._keyring, path)
            else:
                number = await asyncio.to_thread(self._keyring.rotate)
        except (OSError, ConfigError) as e:
            raise RotationRefused(str(e)) from None
        if master:
            self.system_note("master_key", f"the keyring is wrapped by the new {path}")
        self.system_note("data_key", f"data key {number} is in use")
        self.reseal()
        return number

    def reseal(self) -> None:
        """Bring everything under the newest data key, if anything may not be (also at start)."""
        if len(self._keyring.key_ids) == 1:
            return
        job = ReencryptionJob(self._keyring.active_key)
        loop = asyncio.get_running_loop()

        def done() -> None:
            """(Writer's thread.)"""
            kept = job.retire(self._keyring, self._config.data_dir)
            loop.call_soon_threadsafe(self._resealed, job, kept)

        self._resealing = True
        self.engine.writer.start_job(job.run_batch, done, job.undo)

    def _resealed(self, job: ReencryptionJob, kept: str) -> None:
        if job.target == self._keyring.active_key:
            self._resealing = False
        details = f"{job.reencrypted_rows} rows came under data key {job.target}"
        self.system_note("resealed", f"{details}; older keys are kept: {kept}" if kept else details)

    # --- audit --------------------------------------------------------------------------------

    def audit_key(self, key: str) -> str:
        """How a key's name stands in the audit log."""
        if not self._hmac_keys or not key:
            return key
        digest = hmac.digest(self._keyring.audit_mac_key, b"key\0" + key.encode(), "sha256")
        return "hmac:" + digest.hex()[:32]

    def on_audit_state(self, failure: str | None) -> None:
        if failure is None:
            log.warning("the audit log can be written again")
        else:
            log.error("the audit log cannot be written, requests are refused: %s", failure)
        self.events.publish("audit", failure=failure)

    def on_audit_lost(self, what: str) -> None:
        self.system_note("audit_lost", f"part of the audit log is missing: {what}")

    def system_note(self, event: str, details: str) -> None:
        """Something happened to the pair: log, event stream and audit get it."""
        log.log(logging.WARNING if event in WARNINGS else logging.INFO, "%s: %s", event, details)
        self.events.publish("pair", what=event, details=details)
        self._file(event, details)

    def _file(self, event: str, details: str = "") -> None:
        """A line of the audit log about the node itself."""
        self.audit.append(
            f"pair.{event}",
            addr="",
            outcome="system",
            request_id="",
            status=0,
            who=f"node:{self._config.node_id}",
            detail=details[:256],
        )

    def anchors_path(self) -> Path | None:
        return self.checkpoints.anchors_path()

    async def audit_entries(self, after_seq: int, limit: int) -> list[bytes]:
        """Lines of the audit log after `after_seq`, as they stand in the file."""
        path = self._config.audit_files[0]
        return await asyncio.to_thread(read_entries, path, after_seq, limit)

    async def search_audit(
        self, text: str, before: int, limit: int
    ) -> tuple[list[bytes], int | None]:
        """The newest lines before `before` (0: of all) that have `text` in them, and where to look
        on; None: that was all."""
        path, before = self._config.audit_files[0], before or self.audit.seq + 1
        return await asyncio.to_thread(search_entries, path, text, before, limit, MAX_SEARCHED)

    # --- for pages ----------------------------------------------------------------------------

    @property
    def audit_seq(self) -> int:
        """The last line of the audit log."""
        return self.audit.seq

    def shown(self, subscriber: Subscriber) -> None:
        """What a page gets first; the rest follows by itself."""
        self._showing.begin(subscriber)

    @contextmanager
    def other_shown(self, subscriber: Subscriber, headers: Mapping[str, str]) -> Iterator[None]:
        """Meanwhile a page at this node gets what the other node tells its holder, too."""
        following = asyncio.create_task(
            self._other.follow(
                "/events?kinds=state,lines&here=true", headers["Authorization"], subscriber.put
            )
        )
        try:
            yield
        finally:
            following.cancel()

    @property
    def other_id(self) -> str:
        """The other node's name, as far as it is known."""
        return self.engine.state.desired.peer_id

    async def ask_other(self, target: str, headers: Mapping[str, str]) -> tuple[int, bytes] | None:
        """What it answers to a GET with this client's token; None: nothing."""
        return await self._other.get(target, headers["Authorization"])

    # --- what the engine tells ----------------------------------------------------------------

    def on_reset(self, seq: int) -> None:
        """A snapshot has replaced everything; it ends at record `seq`."""
        self.outbox.replaced(seq)
        self.watches.lost()
        self._recheck()

    def on_shown(self, changes: tuple[Change, ...], position: Position) -> int:
        """A record was decided; gives the number of its audit line, if this node is to write it."""
        if self.lecture.enabled:
            state = self.engine.state
            alone = state.is_primary and (state.degraded or not state.wants_replica)
            self.lecture.step(explain.decided(position.seq, changes, self.audit_key, alone=alone))
        line = self.outbox.shown(changes, position.seq, position.epoch)
        self.watches.publish(changes, position)
        self._showing.changed(changes)
        if any(isinstance(change, RevokeToken) for change in changes):
            self._recheck()
        return line

    def _recheck(self) -> None:
        """Tokens have been revoked: who holds one is nobody from now on, on open streams too."""
        self._known.clear()
        for stream in (*self.watches.subscribers, *self.events.subscribers):
            stream.recheck()

    # --- state --------------------------------------------------------------------------------

    def not_ready_reason(self) -> str | None:
        if self.cannot_follow():  # its primary waits for as long as this is said
            return DISK_FULL
        reason = report.not_ready_because(self.engine.state, self.audit.unavailable_reason())
        return reason or (DISK_FULL if self._is_full() else None)

    def is_degraded(self) -> bool:
        return self.engine.state.degraded

    def replication(self) -> dict[str, object]:
        return report.replication(self.engine.state, self._config, self.engine.apart.reason)

    def status(self) -> dict[str, object]:
        anchored = self.checkpoints.anchored
        return {
            "id": self._config.node_id,
            "url": self._config.url,
            **self.replication(),
            "audit": {
                "seq": self.audit.seq,
                "failure": self.audit.unavailable_reason(),
                "peer_anchor_seq": anchored.seq if anchored is not None else None,
            },
            "data_key": self._keyring.active_key,
            "data_keys": self._keyring.key_ids,
            "resealing": self._resealing,
            "demo_tokens": self._config.demo_tokens,
        }

    def metrics_json(self) -> dict[str, object]:
        self._gather()
        return self.metrics.as_json()

    def metrics_prometheus(self) -> bytes:
        self._gather()
        return self.metrics.as_prometheus()

    def _gather(self) -> None:
        gauges = report.gauges(self.engine.state)
        gauges["audit_seq"] = self.audit.seq
        gauges["tokens"] = len(self._view.tokens.by_accessor)
        gauges["data_keys"] = len(self._keyring.key_ids)
        self.metrics.gauges = gauges
        self.metrics.audit_fsyncs = self.audit.fsyncs
        self.metrics.commits = self.engine.writer.commits
        self.metrics.links = self.engine.links.made

    async def hand_over(self) -> None:
        """Take no more writes; seal for an in-step replica."""
        self._file("stopping")
        try:
            async with asyncio.timeout(1.5):
                await self.engine.leave()
        except TimeoutError:
            log.warning("the replica did not take the seal in time")

    async def stop(self) -> None:
        """Write down what is left, let go."""
        await self.engine.stop()
        if self._sweeper is not None:
            await self._sweeper.stop()
        await self.checkpoints.stop()
        await self._other.stop()
        await asyncio.to_thread(self.audit.stop)


def _grants(policies: PolicySet, principal: Principal, verb: Verb, key: str) -> bool:
    """A token may do what its roles may, and what made it (and so on up) may."""
    return policies.allows(principal.roles, verb, key) and all(
        policies.allows(roles, verb, key) for roles in principal.ceilings
    )
