"""The steps between reading a node's log and starting its replication core."""

import logging
from pathlib import Path

from msgspec.structs import replace

from message_queue.config import Config
from message_queue.core.replication import NEVER_MS, ReplicationConfig, estimate_downtime_ms
from message_queue.node.explain import CLASSROOM_TIMINGS
from message_queue.node.lifecycle.disk_monitor import DiskMonitor
from message_queue.node.ring.bootstrap import RingAssignment
from message_queue.storage.segments import segment_path
from message_queue.storage.store import Store
from message_queue.vendor.nodekit.http.events import EventHub

log = logging.getLogger(__name__)

MAJORITY_BOOTSTRAP_DELAY_MS = 3_000


async def withdraw_copy(store: Store, directory: Path, events: EventHub) -> None:
    """Keep a node whose data directory is a copy from voting until its data is confirmed."""
    log.warning(
        "%s is a copy or has lost a file, and may be outdated: this node does not vote "
        "until the other replicas have confirmed its data",
        directory,
    )
    events.publish("rolled_back", detail="the data directory is a copy")
    await store.withdraw_all()
    await store.log.force_sync()


def build_replication_config(
    config: Config,
    assignment: RingAssignment,
    store: Store,
    *,
    incarnation: int,
    now_ms: int,
    wall_ms: int,
) -> ReplicationConfig:
    """Derive the configuration of the replication core from the flags and the recovered state."""
    replication = ReplicationConfig(
        node=config.position,
        nodes=len(assignment.ring.members),
        incarnation=incarnation,
        membership=assignment.ring,
        confirms_pause=True,
        majority_bootstrap_ms=MAJORITY_BOOTSTRAP_DELAY_MS
        if config.found_with_majority
        else NEVER_MS,
        fresh=not store.states,
        seed=incarnation,
        wall_ms=wall_ms,
        downtime_ms=estimate_downtime_ms(
            store.recovered.clock, now_ms, wall_ms, alone=len(assignment.ring.members) == 1
        ),
    )
    return replace(replication, **CLASSROOM_TIMINGS) if config.classroom else replication


def report_recovery(store: Store, incarnation: int, disk: DiskMonitor, events: EventHub) -> None:
    """Log and publish what was recovered from the log, and what was damaged."""
    recovered = store.recovered
    for warning in recovered.warnings:
        log.warning("%s", warning)
        events.publish("storage_warning", detail=warning)
    for segment, spans in recovered.damaged.items():
        path = segment_path(store.directory, segment)
        if segment in recovered.missing:
            log.error("%s is missing", path)
        else:
            log.error("%s has damaged records at bytes %s", path, spans)
        disk.on_damaged_segment(segment)
    if recovered.cut_bytes:
        log.warning("truncated a torn write of %d bytes at the end of the log", recovered.cut_bytes)
    log.info(
        "recovered %d puts from the snapshot and %d later records, incarnation %d",
        recovered.from_snapshot,
        recovered.frames,
        incarnation,
    )
