"""The node, which assembles its parts and passes the engine's events on to them.

The HTTP handlers use the parts directly.
"""

import asyncio
import logging
import operator
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from secure_store.clock import monotonic_ms, wall_ms
from secure_store.core.access.limiter import AuthFailureLimiter
from secure_store.core.access.token_changes import PutToken, RevokeToken
from secure_store.core.keyspace.changes import Change, PutPolicy
from secure_store.core.keyspace.cluster_clock import ConservativeClock
from secure_store.core.replication.effects import (
    Effects,
    VerdictReceived,
)
from secure_store.core.replication.messages import Conflict
from secure_store.core.replication.pair import PairState
from secure_store.core.replication.records import Position, Record
from secure_store.core.replication.witness import Verdict
from secure_store.metrics import Metrics
from secure_store.node import explain
from secure_store.node.access_file_audit import AccessFileAudit
from secure_store.node.audit_access import AuditAccess
from secure_store.node.audit_checkpoints import CheckpointExchange, derive_log_id
from secure_store.node.audit_outbox import AuditOutbox
from secure_store.node.authenticator import Authenticator
from secure_store.node.authorizer import Authorizer
from secure_store.node.dashboard_feed import DashboardFeed
from secure_store.node.disk_monitor import DiskMonitor
from secure_store.node.engine import Engine
from secure_store.node.events import EventHub
from secure_store.node.expiry import ExpirySweeper
from secure_store.node.health import Health
from secure_store.node.key_reader import KeyReader
from secure_store.node.key_rotation import KeyRotation
from secure_store.node.lifecycle.directory import Directory, OpenDirectory
from secure_store.node.logins.issuer_monitor import IssuerMonitor
from secure_store.node.logins.role_monitor import RoleMonitor
from secure_store.node.logins.upgrade import upgrade_credentials
from secure_store.node.master_key_monitor import MasterKeyMonitor
from secure_store.node.outcome import Outcome
from secure_store.node.results import Availability
from secure_store.node.routing import Routing
from secure_store.node.shared_reads import SharedReads
from secure_store.node.watch import WatchHub
from secure_store.node.write_gate import WriteGate
from secure_store.storage.audit.audit_log import AuditLog
from secure_store.storage.database.database import Database
from secure_store.storage.integrity import commit_marker
from secure_store.storage.integrity.scan import scan_database
from secure_store.storage.static_access import AccessDigests, AccessFiles
from secure_store.storage.view import StoreView
from secure_store.storage.writer.writer import Writer
from secure_store.transport.forwarder import Forwarder
from secure_store.transport.link import ReplicationLinks
from secure_store.transport.peer_proxy import PeerProxy
from secure_store.transport.tls import Tls
from secure_store.transport.witness_link import WitnessLink
from secure_store.vendor.nodekit.observability.explain import Explainer
from secure_store.vendor.nodekit.peers.clock_file import load_clock_record
from secure_store.vendor.nodekit.peers.cluster_clock import ClusterClock
from secure_store.vendor.nodekit.system.tasks import start_restarting

log = logging.getLogger(__name__)

# The most JWTs to verify in one iteration of the event loop. A burst would otherwise delay the
# heartbeats and all other requests, even after its clients had given up.
LOGINS_PER_TURN = 8
# Released event names. `apart`: the nodes are disconnected. `refused`: they are incompatible.
# `turned_away`: this node rejected a primary. `went_alone`: the primary continues without its
# replica.
WARNING_EVENTS = frozenset(
    {"apart", "audit_lost", "quarantined", "refused", "turned_away", "went_alone"}
) | {"failover", "failover_unready", "outdated", "repairing", "repaired"}
_PEER_EVENTS = frozenset({"apart", "linked", "went_alone", "failover"})
# Reasons for a disconnection that occur briefly whenever the nodes exchange their roles.
_HANDOVER_REASONS = (
    Conflict.REPLACED,
    "replaced",
    "the other node has closed the link: busy changing roles",
)
SECURED_PEER = (
    "the other node has a tokens file, so this node must not accept the public demo tokens: pass "
    "the same --tokens_file to both nodes"
)
_ACCESS_CHANGES = (RevokeToken, PutToken, PutPolicy)  # A renewal or an adoption is a `PutToken`.


class RestoredState(NamedTuple):
    """The state machine as it was loaded from the database."""

    state: PairState
    effects: Effects  # The startup effects.
    unapplied: tuple[Record, ...]  # The records that are in the log, but not in the tables yet.
    agreed_ms: int  # The stored reading of the conservative clock.


class StoreNode:
    """One node of the store."""

    def __init__(
        self,
        directory: Directory,
        database: Database,
        restored: RestoredState,
        *,
        metrics: Metrics,
        witness_tls: Tls | None,
        access_files: AccessFiles,
        outcome: Outcome,
    ) -> None:
        config, state, keyring = directory.config, restored.state, database.keyring
        open_reader = partial(Database, database.path, keyring)
        self.config = config
        self.node_id = config.node_id
        self.tls = tls = Tls(config)
        self._conservative_clock = ConservativeClock(restored.agreed_ms, monotonic_ms())
        self.clock = clock = ClusterClock(
            load_clock_record(config.data_dir),
            has_data=state.last.seq > 0,
            not_before_ms=restored.agreed_ms,
            is_preferred=config.replica is not None,
        )
        self.on_fatal: Callable[[str], None] = outcome.on_fatal
        self.request_repair: Callable[[str], None] = outcome.request_repair
        self.metrics = metrics
        self.events = EventHub()
        self.limiter = AuthFailureLimiter()
        self.large_reads = SharedReads()
        self.jwt_turns = asyncio.Semaphore(LOGINS_PER_TURN)
        # Explanations contain key names, so they are only logged. They are not published on
        # /events, which any token may read.
        self.explainer = Explainer(log, lambda *_, **__: None)
        self._view_database = open_reader(row_index=database.row_index)
        self.view = view = StoreView(self._view_database, access_files.policies.value)
        self._access_files = access_files
        # The contents of both files that the view, the token cache and the streams reflect.
        self._applied_files = access_files.tokens.value, access_files.policies.value
        self._tasks: list[asyncio.Task[None]] = []
        self._sweeper: ExpirySweeper | None = None

        self.audit = audit = AuditLog(
            config.node_id,
            derive_log_id(keyring),
            keyring,
            config.audit_files,
            on_state=self.on_audit_state,
            on_lost=self.on_audit_lost,
            halt=self.on_fatal,
            known_seq=database.load_watermark().line,
        )
        self.audit_access = AuditAccess(config, audit, keyring)
        self.checkpoints = CheckpointExchange(config, audit, keyring)
        self._file_audit = AccessFileAudit(access_files, audit, keyring)
        self.outbox = AuditOutbox(config.node_id, audit)

        witness_link = None
        if config.witness is not None and witness_tls is not None:
            witness_link = WitnessLink(
                config.witness, witness_tls, directory.lifecycle, self._on_verdict
            )
        self.engine = engine = Engine(
            state,
            self,
            view,
            open_reader,
            witness_link=witness_link,
            replica_flag=config.replica,
            slow_motion=config.classroom,
        )
        self.routing = Routing(config, state, tls)
        self.forwarder = Forwarder(tls, self.routing.connected_primary_url)
        self.peer_proxy = PeerProxy(tls, self.routing.peer_url)

        self.authenticator = Authenticator(state, view, clock, access_files)
        self.authorizer = Authorizer(
            state, view, access_files, self.explainer, self.audit_access.audit_key
        )
        self.reader = KeyReader(state, view, clock, self.authorizer)
        self.writes = WriteGate(config.data_dir, engine, self.routing, audit, self.metrics)
        self.disk = DiskMonitor(config, engine, directory.lifecycle, self.writes, audit, outcome)
        self.watches = WatchHub(
            self.reader, self.authorizer, self.routing, audit, self.audit_access, self.disk
        )
        self.directory = OpenDirectory(directory, engine, self.disk.files)
        self.rotation = KeyRotation(config, keyring, engine, self.report_event)
        self.role_monitor = RoleMonitor(
            self.routing, self.reader, self.authenticator, self.authorizer, access_files
        )
        self.issuers = IssuerMonitor(
            config, self.routing, self.reader, self.writes, self.audit_access
        )
        self._master_key_monitor = MasterKeyMonitor(config, keyring)
        self.health = Health(
            config=config,
            engine=engine,
            routing=self.routing,
            writes=self.writes,
            disk=self.disk,
            directory=self.directory,
            rotation=self.rotation,
            keyring=keyring,
            audit=audit,
            checkpoints=self.checkpoints,
            access_files=access_files,
            role_monitor=self.role_monitor,
            issuers=self.issuers,
            master_key_monitor=self._master_key_monitor,
            tls=tls,
            witness_tls=witness_tls,
            metrics=self.metrics,
            watches=self.watches,
            report_event=self.report_event,
        )
        self.dashboard = DashboardFeed(
            node_id=config.node_id,
            events=self.events,
            health=self.health,
            metrics=metrics,
            reader=self.reader,
            authorizer=self.authorizer,
            audit=audit,
            audit_access=self.audit_access,
            peer_proxy=self.peer_proxy,
        )

        # A witness can elect this node within seconds, so the background scan would be too late.
        # A primary that is continuing alone is not elected, and clients are waiting for its start.
        is_electable = state.desired.witness_id and (state.desired.in_step or not state.is_primary)
        if is_electable and (damage := scan_database(database.path, keyring)):
            self.disk.report_damage(damage)
        self.writer = Writer(
            database,
            on_durable=engine.on_durable,
            on_failed=outcome.on_fatal,
            on_damaged=outcome.request_repair,
            on_quarantine=engine.on_quarantine,
            quarantine_dir=config.data_dir,
            now_ms=lambda: self._conservative_clock.latest_ms,
        )
        self.disk.files.add_unlocked(config.data_dir / commit_marker.FILE_NAME)
        self.links = ReplicationLinks(
            tls,
            engine.link_monitor,
            on_up=engine.on_up,
            on_down=engine.on_down,
            on_frame=engine.on_frame,
            is_full=self.writes.is_full_replica,
            is_slow=self.disk.rejects_links,
            clock=clock,
            access_digests=AccessDigests(access_files).current,
            on_other_tokens=partial(self.on_fatal, SECURED_PEER) if config.demo_tokens else None,
            lifecycle=directory.lifecycle,
            suspension=lambda: state.standing.suspension,
        )

    def start_background_tasks(self) -> None:
        """Audit the access files, and start the periodic work. The engine must be running."""
        self._file_audit.record_changes()
        self.rotation.start_reencryption()
        upgrade = partial(upgrade_credentials, self.engine, self.reader, self.authenticator)
        self._tasks = [
            start_restarting("credential upgrade", upgrade, self.disk.report_error),
            start_restarting("role check", self.role_monitor.run, self.disk.report_error),
            start_restarting("issuer keys", self.issuers.run, self.disk.report_error),
            start_restarting("master key check", self._master_key_monitor.run),
        ]
        self._sweeper = ExpirySweeper(
            self.node_id,
            self.view,
            self.engine,
            self.metrics,
            report_event=self.report_event,
            report_error=self.disk.report_error,
            audit_key=self.audit_access.audit_key,
            # Cluster time can be too late if the machine has booted with a wrong clock.
            now_ms=lambda: self._conservative_clock.update(
                min(self.clock.now_ms(), wall_ms()), monotonic_ms()
            ),
        )

    def reload_access_files(self, *, settle: bool) -> None:
        """Apply any changes to the tokens file and the policies file. See `Reloadable.poll`.

        If this raises for a signal or a request, the next poll applies the change again.
        """
        files = self._access_files
        files.poll(settle=settle)
        contents = files.tokens.value, files.policies.value
        if any(map(operator.is_not, contents, self._applied_files, strict=False)):
            self.view.set_base_roles(files.policies.value)
            self._revalidate_tokens()
            self.dashboard.on_rights_changed()
            self._file_audit.record_changes()
            self._applied_files = contents

    # Events

    def _on_verdict(self, verdict: Verdict) -> None:
        self.engine.feed(VerdictReceived(verdict, monotonic_ms()))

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
        # After any handover, the old primary may connect once more before it learns the new epoch.
        # Its rejection is also the reason for the disconnection until the new primary connects,
        # which the old one refuses while it stores its new role.
        is_routine = event in ("turned_away", "apart") and details in _HANDOVER_REASONS
        is_warning = event in WARNING_EVENTS and not (is_routine or self.health.is_expected(event))
        level = logging.WARNING if is_warning else logging.INFO
        text, peer = details, ""
        if event in _PEER_EVENTS and (peer := self.routing.peer_id):
            text += f" (the other node is {peer} at {self.routing.peer_url()})"
        log.log(level, "%s: %s", event, text, extra={"event": event, "peer": peer})
        self.events.publish("pair", what=event, details=details)
        self.audit.append_event(f"pair.{event}", details[:256])

    # Callbacks from the engine

    def on_tick(self, now_ms: int) -> None:
        """End the requests and streams that this node can no longer serve."""
        self.forwarder.abort_if_disconnected()
        may_miss_changes = Availability.NO_LEASE, Availability.CONFLICT, Availability.WAITING
        if self.routing.availability() in may_miss_changes:
            self.watches.end_streams(only_if_primary_needed=False)
        elif not self.routing.accepts_writes():
            self.watches.end_streams(only_if_primary_needed=True)
        self.health.tick(now_ms)

    def on_reset(self, seq: int) -> None:
        """Handle the installation of a snapshot up to record `seq`."""
        self.clock.mark_in_use()
        self.outbox.on_snapshot(seq)
        self.watches.publish_lost()
        self._revalidate_tokens()
        self.directory.update(is_log_replaced=True)

    def on_decided(self, changes: tuple[Change, ...], position: Position) -> int:
        """Handle a decided record. Return the sequence number of its audit entry, or 0."""
        if self.explainer.results.admit(len(changes)):
            state = self.engine.state
            alone = state.is_primary and (state.degraded or not state.wants_replica)
            self.explainer.result(
                explain.describe_decision(
                    position.seq, changes, self.audit_access.audit_key, alone=alone
                )
            )
        self.clock.mark_in_use()
        audit_seq = self.outbox.on_decided(changes, position.seq, position.epoch)
        self.watches.publish(changes, position)
        self.dashboard.on_decided(changes)
        if any(type(change) in _ACCESS_CHANGES for change in changes):
            self._revalidate_tokens()
        return audit_seq

    def _revalidate_tokens(self) -> None:
        """Clear the token cache, and check the token and the permissions of each stream."""
        self.authenticator.clear_cache()
        for stream in (*self.watches.subscribers, *self.events.subscribers):
            stream.recheck()

    # Shutdown

    async def hand_over(self) -> None:
        """Stop accepting writes, and hand over to the replica if it is in step."""
        self.audit.append_event("pair.stopping")
        try:
            async with asyncio.timeout(1.5):
                await self.engine.hand_over()
        except TimeoutError:
            log.warning("the replica did not acknowledge the handover in time")

    async def stop(self) -> None:
        """Stop all background work, and flush the database and the audit log."""
        for task in self._tasks:
            task.cancel()
        await self.issuers.stop()
        await self.engine.stop()
        if self._sweeper is not None:
            await self._sweeper.stop()
        await self.checkpoints.stop()
        await self.peer_proxy.stop()
        await self.forwarder.stop()
        await asyncio.to_thread(self.audit.stop)

    def close(self) -> None:
        """Close the connections to the database, after `stop`."""
        self.engine.close()
        self._view_database.close()
