"""The node, which implements the API's operations with the engine, view, audit log and keyring.

A write is *decided* when it is durable on enough nodes to be acknowledged and read. A restarted
primary has an *unconfirmed tail* of undecided records until it reaches its replica. The view's
`head_*` attributes include undecided records. The replica is *in step* while it has every
acknowledged write.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import operator
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, contextmanager
from functools import partial
from pathlib import Path

import aiohttp

from secure_store import explain
from secure_store.api.events import EventHub, Subscriber
from secure_store.api.service import (
    Availability,
    Listing,
    PromotionRejectedError,
    RotationRejectedError,
    VersionInfo,
)
from secure_store.api.shared_reads import SharedReads
from secure_store.api.watch import WatchHub, event_id, parse_event_id
from secure_store.background import start_restarting
from secure_store.config import Config, ConfigError, command_line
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
from secure_store.core.tokens import Principal, RoleSets, plain_hash, token_hash
from secure_store.metrics import Metrics
from secure_store.node import quota_monitor, status
from secure_store.node.audit_checkpoints import CheckpointExchange, derive_log_id
from secure_store.node.audit_outbox import AuditOutbox
from secure_store.node.cursor import decrypt_cursor, encrypt_cursor
from secure_store.node.dashboard_feed import DashboardFeed
from secure_store.node.engine import Engine, monotonic_ms, wall_ms
from secure_store.node.expiry import ExpirySweeper
from secure_store.node.failover_monitor import FailoverMonitor
from secure_store.node.static_roles import StaticRoles
from secure_store.storage.audit_files import read_entries, search_entries
from secure_store.storage.audit_log import AuditLog, AuditUnavailableError
from secure_store.storage.database import Database
from secure_store.storage.disk_reserve import DiskReserve
from secure_store.storage.keyring import replace_master
from secure_store.storage.reencryption import ReencryptionJob
from secure_store.storage.static_access import AccessFiles
from secure_store.storage.view import StoreView
from secure_store.transport import public_url
from secure_store.transport.forwarder import Forwarder
from secure_store.transport.peer_proxy import PeerProxy
from secure_store.transport.tls import Tls
from secure_store.transport.witness_link import WitnessLink
from secure_store.vendor.nodekit.http.errors import Headers
from secure_store.vendor.nodekit.observability.explain import Explainer
from secure_store.vendor.nodekit.peers.cluster_clock import ClusterClock

log = logging.getLogger(__name__)

UNCONFIRMED_READ_TIMEOUT_S = 1.0
MAX_SCANNED_KEYS = 2_000
MAX_DATA_KEYS = 16
MAX_CACHED_TOKENS = 4_096
MAX_SEARCHED_ENTRIES = 10_000  # Limit on the audit entries that one search examines.
# Released event names. `apart`: the nodes are disconnected. `refused`: they are incompatible.
# `turned_away`: this node rejected a primary. `went_alone`: the primary continues without its
# replica.
WARNING_EVENTS = frozenset(
    {"apart", "audit_lost", "quarantined", "refused", "turned_away", "went_alone"}
) | {"failover", "failover_unready"}


class StoreNode:
    """One node of the store. It implements `api.service.Service` and `engine.EngineOwner`."""

    def __init__(
        self,
        config: Config,
        state: PairState,
        database: Database,
        tls: Tls,
        *,
        clock: ClusterClock,
        witness_tls: Tls | None,
        access_files: AccessFiles,
        on_fatal: Callable[[str], None],
    ) -> None:
        keyring = database.keyring
        open_reader = partial(Database, database.path, keyring)
        self._config = config
        self._tls = tls
        self._peer_header = public_url.PeerHeader(config, tls)
        self._forwarder = Forwarder(tls, self._connected_primary_url)
        self.node_id = config.node_id
        self.clock = clock
        self.has_pinned_peer = bool(config.peer_certs)
        self.metrics = Metrics()
        self.events = EventHub()
        self.watches = WatchHub()
        self.limiter = AuthFailureLimiter()
        self.large_reads = SharedReads()
        self._view = StoreView(open_reader(), access_files.policies.value)
        self._static_roles = StaticRoles(config, self._view, access_files.tokens.value)
        self.audit = audit = AuditLog(
            config.node_id,
            derive_log_id(keyring),
            keyring,
            config.audit_files,
            on_state=self.on_audit_state,
            on_lost=self.on_audit_lost,
            known_seq=database.load_watermark().line,
        )
        self._keyring = keyring
        self._access_files = access_files
        # The contents of both files that the view, the token cache and the streams reflect.
        self._applied_files = access_files.tokens.value, access_files.policies.value
        self.on_fatal = on_fatal
        self.checkpoints = CheckpointExchange(config, audit, keyring)
        self._disk_reserve = DiskReserve(config.data_dir)
        self._is_reencrypting = False
        self._rotation_task: asyncio.Task[int] | None = None
        self._static_roles_task: asyncio.Task[None] | None = None
        self._sweeper: ExpirySweeper | None = None
        self._hmac_keys = config.audit_keys == "hmac"
        self.outbox = AuditOutbox(config.node_id, audit)
        self._dashboard = DashboardFeed(self, self.events)
        self._peer_proxy = PeerProxy(tls, lambda: state.desired.peer_url or config.replica or "")
        # Explanations contain key names, so they are only logged. They are not published on
        # /events, which any token may read.
        self.explainer = Explainer(log, lambda *_, **__: None)
        self._token_cache: dict[bytes, Principal] = {}  # By token hash. A revocation clears it.
        self.engine = Engine(
            state,
            self,
            self._view,
            open_reader,
            replica_flag=config.replica,
            slow_motion=config.classroom,
        )
        self._quota_monitor = quota_monitor.QuotaMonitor()
        self._failover_monitor: FailoverMonitor | None = None
        if config.witness is not None and witness_tls is not None:
            link = WitnessLink(config.witness, witness_tls, self.engine.on_verdict)
            self.engine.witness_link = link
            self._failover_monitor = FailoverMonitor(state, link, self.report_event)

    def start_background_tasks(self, conservative_clock: ConservativeClock) -> None:
        """Start re-encryption, expiry and the replication of static roles, after the engine."""
        self.start_reencryption()
        replicate = partial(self._static_roles.replicate, self.engine)
        self._static_roles_task = start_restarting("static roles", replicate)
        self._sweeper = ExpirySweeper(
            self._config.node_id,
            self._view,
            self.engine,
            self.metrics,
            report_event=self.report_event,
            audit_key=self.audit_key,
            # Cluster time can be too late if the machine has booted with a wrong clock.
            now_ms=lambda: conservative_clock.update(
                min(self.clock.now_ms(), wall_ms()), monotonic_ms()
            ),
        )

    # Authentication and authorization

    def authenticate(self, token: str) -> Principal | None:
        """Return the principal for a token, or None if the token is not valid.

        On a cache miss, both hashes are always computed, so unknown and revoked tokens take equally
        long.
        """
        view = self._view
        digest = plain_hash(token)
        cached = self._token_cache.get(digest)
        if (
            cached is not None
            and not self.engine.state.has_unconfirmed_tail()
            and not 0 < cached.expires_ms <= self.clock.now_ms()
        ):
            return cached
        static_principal = self._access_files.tokens.value.by_digest.get(digest)
        keyed_digest = token_hash(view.token_key or b"", token)
        stored_principal = view.tokens.find(keyed_digest, self.clock.now_ms())
        if stored_principal is not None and self.engine.state.has_unconfirmed_tail():
            # Honor a revocation that is not decided yet.
            stored_principal = view.head_tokens.find(keyed_digest, self.clock.now_ms())
        principal = static_principal or stored_principal
        # Cache only tokens without a use limit (-1), because a use count changes on every request.
        if principal is not None and principal.uses_left < 0:
            if len(self._token_cache) >= MAX_CACHED_TOKENS:
                self._token_cache.clear()
            self._token_cache[digest] = principal
        return principal

    def reload_access_files(self, *, settle: bool) -> None:
        """Apply any changes to the tokens file and the policies file. See `Reloadable.poll`.

        If this raises for a signal or a request, the next poll applies the change again.
        """
        files = self._access_files
        files.poll(settle=settle)
        self._static_roles.update(files.tokens.value)
        contents = files.tokens.value, files.policies.value
        if any(map(operator.is_not, contents, self._applied_files)):
            self._view.set_base_roles(files.policies.value)
            self._revalidate_tokens()
            self._dashboard.on_rights_changed()
            self._applied_files = contents

    def is_still_valid(self, principal: Principal, *, at_head: bool = False) -> bool:
        """Return whether the token of an open stream or a waiting request is still valid.

        If `at_head` is true, undecided records count too.
        """
        if principal.static_digest:
            return principal in self._access_files.tokens.value
        if not principal.accessor:  # The request is a login, or needs no token.
            return True
        tokens = self._view.head_tokens if at_head else self._view.tokens
        token = tokens.by_accessor.get(principal.accessor)
        return token is not None and not 0 < token.expires_ms <= self.clock.now_ms()

    def role_sets(self, principal: Principal) -> RoleSets:
        """Return the sets of roles that must each allow a request of the principal."""
        return self._static_roles.role_sets(self._view.tokens.refresh(principal))

    def allows(self, principal: Principal, verb: Verb, key: str, *, at_head: bool = False) -> bool:
        """Return whether the principal may perform `verb` on `key`.

        If `at_head` is true, the policies and adoptions in undecided records must allow it too.
        """
        role_sets = self.role_sets(principal)
        allowed = _grants(self._view.policies, role_sets, verb, key)
        # After a restart, also honor a stricter policy that is not decided yet.
        if allowed and (at_head or self.engine.state.has_unconfirmed_tail()):
            principal = self._view.head_tokens.refresh(principal)
            role_sets = self._static_roles.role_sets(principal)
            return _grants(self._view.head_policies, role_sets, verb, key)
        return allowed

    def log_unauthenticated(self, action: str) -> None:
        """Log a request without a valid token."""
        self.explainer.event(f"DENIED nobody: {action} (no valid token)")

    def log_denied(self, principal: Principal, verb: Verb, key: str) -> None:
        """Log a denial and the rule that caused it."""
        roles, *ceilings = self.role_sets(principal)
        current = Principal(principal.name, roles, ceilings=tuple(ceilings))
        self.explainer.event(
            explain.describe_denial(self._view.policies, current, verb, key, self.audit_key(key))
        )

    def would_escalate(self, principal: Principal, roles: tuple[str, ...]) -> bool:
        """Return whether `roles` allow anything that the principal may not do."""
        policies = self._view.policies
        requested = policies.compiled(roles)
        bounds = self.role_sets(principal)
        return any(exceeds_permissions(requested, policies.compiled(bound)) for bound in bounds)

    # Roles and forwarding

    def accepts_writes(self) -> bool:
        """Return whether this node is the primary, or is new and may become one."""
        state = self.engine.state
        role = state.desired.role
        return role is Role.PRIMARY or (role is Role.UNJOINED and state.may_bootstrap)

    def availability(self) -> Availability:
        """Return whether this node's data can be served."""
        return status.availability(self.engine.state, monotonic_ms())

    def primary_url(self) -> str | None:
        """Return the URL to which a replica redirects writes, if it is known."""
        url = self.engine.state.desired.peer_url
        return public_url.peer_url(url, self._config, self._tls) if url else self._config.primary

    def peer_headers(self) -> Headers:
        """Return the header with the URL at which clients reach the other node, if it is known."""
        state = self.engine.state
        url = state.desired.peer_url
        if state.session is None and state.is_primary:  # `--replica` may name a replacement.
            url = self._config.replica or url
        return self._peer_header.for_url(url)

    def _connected_primary_url(self) -> str:
        """Return the URL of the primary that this node follows, or "" if the link is down."""
        state = self.engine.state
        is_following = state.desired.role is Role.REPLICA and state.session is not None
        return state.desired.peer_url if is_following else ""

    def forward(
        self, method: str, target: str, headers: Mapping[str, str], body: bytes
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        """Send a request to the primary. The context raises a 503 if the primary is unreachable."""
        return self._forwarder.request(method, target, headers, body)

    def forwarding_mac(self, address: str) -> str | None:
        """Return the MAC that vouches for a caller's address, or None without the cluster's key."""
        key = self._view.token_key
        if key is None:
            return None
        return hmac.digest(key, b"forwarded\0" + address.encode(), "sha256").hex()

    # Reads

    @property
    def view(self) -> StoreView:
        """The decided data, without permission checks."""
        return self._view

    def read(self, key: str, version: int | None) -> tuple[int, bytes] | None:
        """Return a key's version and JSON text, or None. `version` defaults to the current one."""
        if version is None:
            return self._view.current(key, self.clock.now_ms())
        state = self._view.state(key)
        metadata = state.find(version) if state is not None else None
        if metadata is None or not metadata.is_readable(self.clock.now_ms()):
            return None
        text = self._view.value(key, version)
        return None if text is None else (version, text)

    def has_unconfirmed_writes(self) -> bool:
        """Return whether writes from before a restart are still undecided."""
        return self.engine.state.has_unconfirmed_tail()

    async def wait_until_decided(self, key: str, *, prefix: bool = False) -> None:
        """Wait until writes to this key or prefix from before a restart are decided.

        Raises:
            OutcomeUnknownError: They are still undecided after one second.
        """
        state = self.engine.state
        if not state.has_unconfirmed_tail():
            return
        has_undecided = self._view.has_undecided_under if prefix else self._view.has_undecided
        deadline = time.monotonic() + UNCONFIRMED_READ_TIMEOUT_S
        while state.has_unconfirmed_tail() and has_undecided(key, state.visible_seq):
            if time.monotonic() >= deadline:
                raise plan.OutcomeUnknownError("The last write to this key is not decided yet")
            await asyncio.sleep(0.01)

    def list_keys(
        self, principal: Principal, prefix: str, after: str, limit: int, *, deleted: bool = False
    ) -> Listing:
        """Return a page of the keys that the principal may list.

        Keys without a readable value are included only if `deleted` is true. The `next` cursor
        never reveals a key that is not on the page.
        """
        keys: list[str] = []
        now_ms = self.clock.now_ms()
        for scanned, (key, state) in enumerate(self._view.scan(prefix, after), 1):
            is_listable = deleted or state.newest.is_readable(now_ms)
            if is_listable and self.allows(principal, "list", key):
                if len(keys) == limit:
                    return Listing(tuple(keys), keys[-1])
                keys.append(key)
            elif scanned >= MAX_SCANNED_KEYS:  # End the page after many deleted or hidden keys.
                return Listing(tuple(keys), encrypt_cursor(self._view.token_key or b"", key))
        return Listing(tuple(keys), None)

    def cursor_key(self, after: str) -> str | None:
        """Return the key in an encrypted cursor, or None if `after` is not one."""
        return decrypt_cursor(self._view.token_key or b"", after)

    def key_state(self, key: str) -> KeyState | None:
        """Return a key's decided state, or None."""
        return self._view.state(key)

    def history(self, key: str) -> tuple[VersionInfo, ...] | None:
        """Return the retained versions of a key, or None if it was never written."""
        state = self._view.state(key)
        if state is None or not state.newest.number:  # Version 0 only carries settings.
            return None
        now_ms, to_unix_ms = self.clock.now_ms(), self.clock.to_unix_ms
        return tuple(
            VersionInfo(
                version.number,
                to_unix_ms(version.created_ms),
                to_unix_ms(version.expires_ms) or None,
                to_unix_ms(version.deleted_ms) or None,
                version.destroyed,
                version.is_readable(now_ms),
            )
            for version in state.versions
        )

    def tokens(self) -> tuple[PutToken, ...]:
        """Return all stored tokens."""
        return tuple(self._view.tokens.by_accessor.values())

    def policies(self) -> dict[str, tuple[Rule, ...]]:
        """Return the rules of each role."""
        return self._view.policies.roles

    def watch_position(self) -> bytes:
        """Return an `id:` event with the current position, so that a new watch can resume."""
        position = self._view.position(self.engine.state.visible_seq)
        return b"" if position is None else b"id: %s\n\n" % event_id(position)

    def changes_after(self, last_id: str) -> list[tuple[tuple[Change, ...], Position]] | None:
        """Return the records decided after an event ID, or None if they cannot be replayed."""
        parsed = parse_event_id(last_id)
        if parsed is None:
            return None
        return self._view.decided_after(*parsed, self.engine.state.visible_seq)

    # Writes

    def _is_disk_full(self) -> bool:
        is_low = self._disk_reserve.is_full(time.monotonic(), is_primary=self.accepts_writes())
        return is_low or self.engine.writer.is_full

    def is_full_replica(self) -> bool:
        """Return whether this node is a replica that has run out of disk space."""
        return not self.accepts_writes() and self._is_disk_full()

    def _reject_unless_retry(self, write: plan.Write) -> None:
        """Reject a write because the disk is full, unless it retries a committed write."""
        idempotency = write.idempotency
        if idempotency is None or self._view.head_cached_response(idempotency.scope_hash) is None:
            raise plan.WriteRejectedError(DISK_FULL, not_primary=False)

    async def write(self, write: plan.Write) -> plan.WriteResult:
        """Perform a write, and wait until it is decided and its audit entry is written."""
        metrics = self.metrics
        metrics.writes += 1
        try:
            # While only the reserve is left, reject new values but allow other writes.
            if self._is_disk_full() and (
                self.engine.writer.is_full or any(isinstance(op, plan.SetOp) for op in write.ops)
            ):
                self._reject_unless_retry(write)
            result = await self.engine.write(write)
        except plan.WriteRejectedError:
            metrics.writes_rejected += 1
            raise
        except plan.OutcomeUnknownError:
            metrics.writes_unknown += 1
            raise
        metrics.writes_degraded += result.degraded
        audit_written = self.audit.wait_written(result.audit_seq) if result.audit_seq else None
        if audit_written is not None:
            try:
                await audit_written
            except AuditUnavailableError:
                raise plan.OutcomeUnknownError("Audit log unavailable") from None
        return result

    async def ensure_bootstrapped(self) -> None:
        """Make sure that the cluster exists, because its first record contains the token key.

        Raises:
            WriteRejectedError: This node cannot bootstrap a cluster now.
        """
        if self._view.token_key is not None:
            return
        # An empty write triggers the bootstrap.
        await self.engine.write(plan.Write((), lambda _: b""))
        if self._view.token_key is None:
            # Released `error` value: the cluster has not been bootstrapped.
            raise plan.WriteRejectedError("The store is not founded yet", not_primary=False)

    def new_token_hash(self, token: str) -> bytes:
        """Return the hash under which a token is stored."""
        return token_hash(self._view.token_key or b"", token)

    def scope_hash(self, principal: Principal, idempotency_key: str) -> bytes:
        """Return the hash that scopes an idempotency key to a principal."""
        key = self._view.token_key or b""
        scope = principal.name.encode() + b"\0" + idempotency_key.encode()
        return hmac.digest(key, b"idempotency\0" + scope, "sha256")

    async def promote(self, *, force: bool) -> PromotionResult:
        """Promote this node, or raise `PromotionRejectedError`."""
        promotion = await self.engine.promote(force=force)
        if not promotion.ok:
            raise PromotionRejectedError(promotion)
        return promotion

    async def rotate(self, *, master: bool) -> int:
        """Rotate the data key, and optionally the master key. Return the new data key's ID.

        Existing rows are re-encrypted in the background.

        Raises:
            RotationRejectedError: The keys cannot be rotated now.
        """
        if len(self._keyring.key_ids) >= MAX_DATA_KEYS:
            raise RotationRejectedError(
                f"{MAX_DATA_KEYS} data keys are still in use: run {command_line('doctor')}"
            )
        if self._rotation_task is not None and not self._rotation_task.done():
            raise RotationRejectedError("another rotation is in progress")
        self._rotation_task = asyncio.create_task(self._rotate(master=master), name="rotation")
        return await asyncio.shield(self._rotation_task)  # Finish even if the client disconnects.

    async def _rotate(self, *, master: bool) -> int:
        path = self._config.master_key_path
        try:
            if master:
                key_id = await asyncio.to_thread(replace_master, self._keyring, path)
            else:
                key_id = await asyncio.to_thread(self._keyring.rotate)
        except (OSError, ConfigError) as e:
            raise RotationRejectedError(str(e)) from None
        if master:
            self.report_event("master_key", f"the keyring is wrapped by the new {path}")
        self.report_event("data_key", f"data key {key_id} is in use")
        self.start_reencryption()
        return key_id

    def start_reencryption(self) -> None:
        """Re-encrypt all rows with the newest data key, if the keyring has older ones."""
        if len(self._keyring.key_ids) == 1:
            return
        job = ReencryptionJob(self._keyring.active_key)
        loop = asyncio.get_running_loop()

        def on_done() -> None:
            """Retire the old keys. This runs on the writer thread."""
            reason_to_keep = job.retire(self._keyring, self._config.data_dir)
            loop.call_soon_threadsafe(self._on_reencrypted, job, reason_to_keep)

        self._is_reencrypting = True
        self.engine.writer.start_job(job.run_batch, on_done, job.undo)

    def _on_reencrypted(self, job: ReencryptionJob, reason_to_keep: str) -> None:
        if job.target == self._keyring.active_key:
            self._is_reencrypting = False
        # Released audit text. "Resealed" means re-encrypted.
        details = f"{job.reencrypted_rows} rows came under data key {job.target}"
        self.report_event(
            "resealed",
            f"{details}; older keys are kept: {reason_to_keep}" if reason_to_keep else details,
        )

    # Audit log

    def audit_key(self, key: str) -> str:
        """Return a key's name as the audit log records it: in plaintext or as an HMAC."""
        if not self._hmac_keys or not key:
            return key
        digest = hmac.digest(self._keyring.audit_mac_key, b"key\0" + key.encode(), "sha256")
        return "hmac:" + digest.hex()[:32]

    def on_audit_state(self, failure: str | None) -> None:
        """Report that the audit log has failed, or has recovered if `failure` is None."""
        if failure is None:
            log.warning("the audit log is writable again")
        else:
            log.error("cannot write the audit log, so requests are rejected: %s", failure)
        self.events.publish("audit", failure=failure)

    def on_audit_lost(self, problem: str) -> None:
        """Report that an audit file was deleted, replaced or truncated."""
        self.report_event("audit_lost", f"part of the audit log is missing: {problem}")

    def report_event(self, event: str, details: str) -> None:
        """Report a replication event to the log, the event stream and the audit log."""
        log.log(
            logging.WARNING if event in WARNING_EVENTS else logging.INFO, "%s: %s", event, details
        )
        self.events.publish("pair", what=event, details=details)
        self._audit_event(event, details)

    def _audit_event(self, event: str, details: str = "") -> None:
        """Append an audit entry about the node itself."""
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
        """Return the path of the file with the peer's checkpoints, if it exists."""
        return self.checkpoints.anchors_path()

    async def audit_entries(self, after_seq: int, limit: int) -> list[bytes]:
        """Return up to `limit` raw audit lines after entry `after_seq`."""
        path = self._config.audit_files[0]
        return await asyncio.to_thread(read_entries, path, after_seq, limit)

    async def search_audit(
        self, text: str, before: int, limit: int
    ) -> tuple[list[bytes], int | None]:
        """Search the audit log backward from entry `before`, or from the end if that is 0.

        Returns:
            The matching lines, and the value of `before` for the next page or None.
        """
        path, before = self._config.audit_files[0], before or self.audit.seq + 1
        return await asyncio.to_thread(
            search_entries, path, text, before, limit, MAX_SEARCHED_ENTRIES
        )

    # Dashboard

    @property
    def audit_seq(self) -> int:
        """The sequence number of the last durable audit entry."""
        return self.audit.seq

    def on_subscribe(self, subscriber: Subscriber) -> None:
        """Start sending dashboard events to a new subscriber."""
        self._dashboard.on_subscribe(subscriber)

    @contextmanager
    def relay_peer_events(
        self, subscriber: Subscriber, headers: Mapping[str, str]
    ) -> Iterator[None]:
        """Relay the peer's dashboard events to a subscriber, using the subscriber's token."""
        target = "/events?kinds=state,lines&here=true"
        follow = partial(self._peer_proxy.follow, target, headers["Authorization"], subscriber.put)
        proxy_task = start_restarting("peer events", follow)
        try:
            yield
        finally:
            proxy_task.cancel()

    @property
    def peer_id(self) -> str:
        """The peer's name, or "" if it is not known."""
        return self.engine.state.desired.peer_id

    async def proxy_to_peer(
        self, target: str, headers: Mapping[str, str]
    ) -> tuple[int, bytes] | None:
        """Forward a GET to the peer with the client's token. Return (status, body) or None."""
        return await self._peer_proxy.get(target, headers["Authorization"])

    # Callbacks from the engine

    def on_tick(self, now_ms: int) -> None:
        """End the requests and streams that this node can no longer serve."""
        self._forwarder.abort_if_disconnected()
        if self.availability() is Availability.NO_LEASE:
            self.watches.end_streams(only_if_primary_needed=False)
        elif not self.accepts_writes():
            self.watches.end_streams(only_if_primary_needed=True)
        if self._failover_monitor is not None:
            self._failover_monitor.tick(now_ms)
        self._quota_monitor.tick(self._view.tokens, now_ms)

    def on_reset(self, seq: int) -> None:
        """Handle the installation of a snapshot up to record `seq`."""
        self.clock.mark_in_use()
        self.outbox.on_snapshot(seq)
        self.watches.publish_lost()
        self._revalidate_tokens()

    def on_decided(self, changes: tuple[Change, ...], position: Position) -> int:
        """Handle a decided record. Return the sequence number of its audit entry, or 0."""
        if self.explainer.enabled:
            state = self.engine.state
            alone = state.is_primary and (state.degraded or not state.wants_replica)
            self.explainer.step(
                explain.describe_decision(position.seq, changes, self.audit_key, alone=alone)
            )
        self.clock.mark_in_use()
        audit_seq = self.outbox.on_decided(changes, position.seq, position.epoch)
        self.watches.publish(changes, position)
        self._dashboard.on_decided(changes)
        # A renewal is a `PutToken`, and may shorten the lifetime of a cached token.
        if any(isinstance(change, (RevokeToken, PutToken)) for change in changes):
            self._revalidate_tokens()
        return audit_seq

    def _revalidate_tokens(self) -> None:
        """Clear the token cache, and end the streams whose token is no longer valid."""
        self._token_cache.clear()
        for stream in (*self.watches.subscribers, *self.events.subscribers):
            stream.recheck()

    # Status and shutdown

    def not_ready_reason(self) -> str | None:
        """Return the reason why the node cannot serve requests, or None if it is ready."""
        if self.is_full_replica():  # The primary polls for this reason before it reconnects.
            return DISK_FULL
        reason = status.not_ready_reason(self.engine.state, self.audit.unavailable_reason())
        return reason or (DISK_FULL if self._is_disk_full() else None)

    def readiness_warnings(self) -> list[str]:
        """Return the problems that `GET /readyz` reports although the node is ready."""
        witness_link, monitor = self.engine.witness_link, self._failover_monitor
        return [
            *status.readiness_warnings(self.engine.state, self._config),
            *(monitor.readiness_warnings(monotonic_ms()) if monitor is not None else ()),
            *quota_monitor.readiness_warnings(self._view.tokens),
            *self._access_files.readiness_warnings(),
            *self.engine.links.clock_warnings(),
            *(witness_link.clock_warnings() if witness_link is not None else ()),
        ]

    def is_degraded(self) -> bool:
        """Return whether this is a primary whose replica is not in step."""
        return self.engine.state.degraded

    def replication(self) -> dict[str, object]:
        """Return the body of `GET /replication`."""
        body = status.replication(self.engine.state, self._config, self.engine.link_monitor.reason)
        if self._failover_monitor is not None:
            body["witness"] = self._failover_monitor.status(monotonic_ms())
        return body

    def status(self) -> dict[str, object]:
        """Return the body of `GET /status`."""
        anchor = self.checkpoints.last_anchor
        return {
            "id": self._config.node_id,
            "url": public_url.own_url(self._config, self._tls),
            **self.replication(),
            "audit": {
                "seq": self.audit.seq,
                "failure": self.audit.unavailable_reason(),
                "peer_anchor_seq": anchor.seq if anchor is not None else None,
            },
            "data_key": self._keyring.active_key,
            "data_keys": self._keyring.key_ids,
            "resealing": self._is_reencrypting,
            "demo_tokens": self._config.demo_tokens,
        }

    def metrics_json(self) -> dict[str, object]:
        """Return the metrics as a dictionary."""
        self._update_gauges()
        return self.metrics.as_json()

    def metrics_prometheus(self) -> bytes:
        """Return the metrics in the Prometheus text format."""
        self._update_gauges()
        return self.metrics.as_prometheus()

    def _update_gauges(self) -> None:
        gauges = status.gauges(self.engine.state)
        gauges["audit_seq"] = self.audit.seq
        gauges["tokens"] = len(self._view.tokens.by_accessor)
        gauges["data_keys"] = len(self._keyring.key_ids)
        if self._failover_monitor is not None:
            gauges["failover_ready"] = int(
                not self._failover_monitor.unready_reason(monotonic_ms())
            )
        self.metrics.gauges = gauges
        self.metrics.audit_fsyncs = self.audit.fsyncs
        self.metrics.commits = self.engine.writer.commits
        self.metrics.links = self.engine.links.opened_count

    async def hand_over(self) -> None:
        """Stop accepting writes, and hand over to the replica if it is in step."""
        self._audit_event("stopping")
        try:
            async with asyncio.timeout(1.5):
                await self.engine.hand_over()
        except TimeoutError:
            log.warning("the replica did not acknowledge the handover in time")

    async def stop(self) -> None:
        """Stop all background work, and flush the database and the audit log."""
        if self._static_roles_task is not None:
            self._static_roles_task.cancel()
        await self.engine.stop()
        if self._sweeper is not None:
            await self._sweeper.stop()
        await self.checkpoints.stop()
        await self._peer_proxy.stop()
        await self._forwarder.stop()
        await asyncio.to_thread(self.audit.stop)


def _grants(policies: PolicySet, role_sets: RoleSets, verb: Verb, key: str) -> bool:
    """Return whether the token's own roles and those of all its ancestors allow the request."""
    return all(policies.allows(roles, verb, key) for roles in role_sets)
