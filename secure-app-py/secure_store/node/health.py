"""The node's reports about itself: readiness, status and metrics."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from secure_store import __version__
from secure_store.clock import monotonic_ms
from secure_store.config import Config
from secure_store.core.replication.messages import DISK_FULL, DISK_SLOW
from secure_store.metrics import Metrics
from secure_store.node import quota_monitor, status
from secure_store.node.audit_checkpoints import CheckpointExchange
from secure_store.node.disk_monitor import DiskMonitor
from secure_store.node.engine import Engine
from secure_store.node.failover_monitor import CANNOT_FAIL_OVER, FailoverMonitor
from secure_store.node.key_rotation import KeyRotation
from secure_store.node.lifecycle.directory import OpenDirectory
from secure_store.node.logins.issuer_monitor import IssuerMonitor
from secure_store.node.logins.role_monitor import RoleMonitor
from secure_store.node.master_key_monitor import MasterKeyMonitor
from secure_store.node.results import Availability
from secure_store.node.routing import Routing
from secure_store.node.watch import WatchHub
from secure_store.node.write_gate import WriteGate
from secure_store.storage.audit.audit_log import AuditLog
from secure_store.storage.keyring import Keyring
from secure_store.storage.static_access import AccessFiles
from secure_store.transport.tls import Tls
from secure_store.vendor.nodekit.observability.common_metrics import CommonMetrics
from secure_store.vendor.nodekit.observability.metrics import format_readiness


@dataclass(kw_only=True)
class Health:
    """The source of `/readyz`, `/status`, `/replication` and `/metrics`.

    It owns the monitors of failover readiness and of the token quotas.
    """

    config: Config
    engine: Engine
    routing: Routing
    writes: WriteGate
    disk: DiskMonitor
    directory: OpenDirectory
    rotation: KeyRotation
    keyring: Keyring
    audit: AuditLog
    checkpoints: CheckpointExchange
    access_files: AccessFiles
    role_monitor: RoleMonitor
    issuers: IssuerMonitor
    master_key_monitor: MasterKeyMonitor
    metrics: Metrics
    watches: WatchHub
    tls: Tls
    witness_tls: Tls | None
    report_event: Callable[[str, str], None]

    def __post_init__(self) -> None:
        self._common_metrics = CommonMetrics(
            "secure-store",
            self.config.node_id,
            __version__,
            [self.config.data_dir, *(path.parent for path in self.config.audit_files)],
            partial(_certificate_expiry, self.tls, self.witness_tls),
            lambda: self.directory.lifecycle.state,
        )
        self._quota_monitor = quota_monitor.QuotaMonitor(self.routing.primary_command)
        self._failover_monitor: FailoverMonitor | None = None  # None without a witness.
        if self.engine.witness_link is not None:
            self._failover_monitor = FailoverMonitor(
                self.engine.state, self.engine.witness_link, self.report_event
            )

    def tick(self, now_ms: int) -> None:
        """Report changes in failover readiness and in the use of the token quotas."""
        if self._failover_monitor is not None:
            self._failover_monitor.tick(now_ms)
        self._quota_monitor.tick(self.engine.view.tokens, now_ms)

    @property
    def cluster_id(self) -> str:
        """The ID of the cluster, which is empty until the node has joined one."""
        return self.directory.lifecycle.record.cluster_id

    def not_ready_reason(self) -> str | None:
        """Return the reason why the node should receive no clients, or None if it is ready."""
        return self.not_serving_reason() or status.rejoin_reason(
            self.engine.state, self.config, monotonic_ms()
        )

    def not_serving_reason(self) -> str | None:
        """Return the reason why the node cannot serve requests, or None if it can."""
        # The primary polls for these two reasons before it reconnects.
        if self.writes.is_full_replica():
            return DISK_FULL
        if self.disk.rejects_links():
            return DISK_SLOW
        if self.engine.state.desired.repair is not None or self.disk.is_unreadable(self.keyring):
            return self.disk.problem()
        reason = self.directory.not_ready_reason() or status.not_ready_reason(
            self.engine.state, self.config, self.audit.unavailable_reason()
        )
        if reason and self.engine.state.conflict_reason and not self.directory.lifecycle.reason:
            reason += self.directory.lifecycle.fresh_start
        return reason or (DISK_FULL if self.writes.is_disk_full() else None)

    def rejects_links(self) -> bool:
        """Return whether this is a replica that stays disconnected because of its own disk."""
        return self.writes.is_full_replica() or self.disk.rejects_links()

    def explain_missing_primary(self) -> str:
        """Return why this node does not follow a primary, and what to do."""
        if self.rejects_links():
            return (
                "This replica stays disconnected until its own disk recovers. Send the request to "
                "the primary."
            )
        if self.routing.availability() is Availability.EMPTY:
            return self.directory.not_ready_reason() or self.routing.describe_availability()
        return self.directory.not_ready_reason() or (
            "This node cannot reach the primary. Start the primary, or promote the replica if the "
            "primary is lost."
        )

    def readiness_warnings(self) -> list[str]:
        """Return the problems that `GET /readyz` reports although the node is ready."""
        witness_link, monitor = self.engine.witness_link, self._failover_monitor
        warnings = [
            *filter(None, (self.disk.problem(), self.checkpoints.readiness_warning())),
            *status.readiness_warnings(
                self.engine.state, self.config, monotonic_ms(), rejects_links=self.rejects_links()
            ),
            *(monitor.readiness_warnings(monotonic_ms()) if monitor is not None else ()),
            *self.directory.readiness_warnings(),
            *self.master_key_monitor.readiness_warnings(),
            *self.role_monitor.readiness_warnings(),
            *self.issuers.readiness_warnings(),
            *quota_monitor.readiness_warnings(self.engine.view.tokens),
            *self.access_files.readiness_warnings(),
            *self.audit.readiness_warnings(),
            *self.tls.warnings(),
            *(self.witness_tls.warnings("--witness_cert") if self.witness_tls else ()),
            *self.engine.links.peer_warnings(),
            *(witness_link.peer_warnings() if witness_link is not None else ()),
        ]
        return list(dict.fromkeys(warnings))  # Both links can report the same problem.

    def is_expected(self, problem: str) -> bool:
        """Return whether a planned restart explains a text in `/readyz` or a replication event."""
        # Other events, such as "repairing", can occur before the engine has received its links.
        engine, witness = self.engine, self.engine.witness_link
        if problem in ("failover", "went_alone"):
            return engine.links.expects_absence()
        if witness is not None and problem.startswith(("failover_unready", CANNOT_FAIL_OVER)):
            return (engine.links.is_restart_in_progress() and witness.is_connected) or (
                witness.is_restart_in_progress() and engine.state.session is not None
            )
        # The wait for the primary is limited, and a warning follows if the primary stays away.
        return problem.startswith(status.AWAITING_PRIMARY) or (
            problem in ("apart", *status.RESTART_EFFECTS) and engine.links.is_restart_in_progress()
        )

    def replication(self) -> dict[str, object]:
        """Return the body of `GET /replication`."""
        body = status.replication(self.engine.state, self.config, self.engine.link_monitor.reason)
        if self._failover_monitor is not None:
            body["witness"] = self._failover_monitor.status(monotonic_ms())
        return body

    def status(self) -> dict[str, object]:
        """Return the body of `GET /status`."""
        anchor = self.checkpoints.last_anchor
        return {
            "id": self.config.node_id,
            "url": self.routing.own_url(),
            **self.replication(),
            "audit": {
                "seq": self.audit.seq,
                "failure": self.audit.unavailable_reason(),
                "peer_anchor_seq": anchor.seq if anchor is not None else None,
            },
            "disk_problem": self.disk.problem(),
            "directory": self.directory.lifecycle.status(),
            "data_key": self.keyring.active_key,
            "data_keys": self.keyring.key_ids,
            "resealing": self.rotation.is_reencrypting,
            "demo_tokens": self.config.demo_tokens,
        }

    def metrics_json(self) -> dict[str, object]:
        """Return the metrics as a dictionary."""
        self._update_gauges()
        return self.metrics.as_json()

    def metrics_prometheus(self) -> bytes:
        """Return the metrics in the Prometheus text format."""
        self._update_gauges()
        return (
            self.metrics.as_prometheus()
            + format_readiness(self.not_ready_reason() is None)
            + self._common_metrics.format(self.readiness_warnings())
        )

    def _update_gauges(self) -> None:
        gauges = status.gauges(self.engine.state, monotonic_ms()) | self.disk.gauges()
        gauges["peer_directory_unusable"] = int(self.directory.is_peer_unusable())
        gauges["audit_seq"] = self.audit.seq
        gauges["tokens"] = len(self.engine.view.tokens.by_accessor)
        gauges["watchers"] = len(self.watches.subscribers)
        gauges["data_keys"] = len(self.keyring.key_ids)
        if self._failover_monitor is not None:
            gauges["failover_ready"] = int(
                not self._failover_monitor.unready_reason(monotonic_ms())
            )
        self.metrics.gauges = gauges
        self.metrics.audit_fsyncs = self.audit.fsyncs
        self.metrics.commits = self.engine.writer.commits
        self.metrics.links = self.engine.links.opened_count


def _certificate_expiry(tls: Tls, witness_tls: Tls | None) -> dict[str, float]:
    kinds = {
        "own": tls.current.chain,
        "trusted": tls.current.trusted,
        "witness": witness_tls.current.trusted if witness_tls else [],
    }
    return {kind: min(validities).expiry_s for kind, validities in kinds.items() if validities}
