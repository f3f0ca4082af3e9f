"""The schedule on which the primary fetches the keys of JWT issuers.

The keys are stored in their mount's entry, so they survive a restart or a failover while the issuer
is down. A login with a known key never waits for the issuer.

A periodic fetch notices removed keys and outages. A login with an unknown key causes an additional
fetch, because an issuer may sign with a new key as soon as it has published it. Any client can send
such a login, so each mount has at most one fetch in flight, and those fetches are rate-limited.
"""

import asyncio
import logging
import math
import time
from dataclasses import dataclass

import msgspec

from secure_store.clock import wall_ms
from secure_store.config import Config
from secure_store.core.keyspace import plan
from secure_store.core.keyspace.changes import AuditInfo
from secure_store.node.audit_access import AuditAccess
from secure_store.node.key_reader import KeyReader
from secure_store.node.logins import issuer, jwt_entries
from secure_store.node.logins.jwt_entries import IssuerConfig, KeySet, Mount
from secure_store.node.results import Availability
from secure_store.node.routing import Routing
from secure_store.node.write_gate import WriteGate
from secure_store.vendor.nodekit.system.polling import next_poll_s
from secure_store.vendor.nodekit.system.tasks import BackgroundTasks

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 2.0
REFRESH_INTERVAL_S = 60.0
RETRY_INTERVAL_S = 10.0  # Replaces `REFRESH_INTERVAL_S` after a failure.
ON_DEMAND_INTERVAL_S = 5.0
# `/readyz` needs no token, so only the log names the mount.
WARNING = (
    "The keys of a JWT issuer cannot be refreshed, so logins use the last known keys. See this "
    "node's log."
)


class _MountChangedError(Exception):
    """The mount has changed during a fetch, so it may have newer keys than the fetched ones."""


@dataclass(slots=True)
class _Schedule:
    """The state of the fetches for one configuration of a mount. Times are monotonic."""

    config: IssuerConfig
    task: asyncio.Task[None] | None = None  # The latest fetch, which may have ended.
    due_at_s: float = -math.inf  # The time of the next periodic fetch.
    on_demand_at_s: float = -math.inf  # The earliest time at which a login may cause a fetch.
    has_failed: bool = False  # Whether the last completed fetch failed.

    @property
    def is_fetching(self) -> bool:
        """Whether a fetch is in flight."""
        return self.task is not None and not self.task.done()


class IssuerMonitor:
    """The refresher of the issuers' keys."""

    def __init__(
        self,
        config: Config,
        routing: Routing,
        reader: KeyReader,
        writes: WriteGate,
        audit_access: AuditAccess,
    ) -> None:
        self._config = config
        self._routing = routing
        self._reader = reader
        self._writes = writes
        self._audit_access = audit_access
        self._schedules: dict[str, _Schedule] = {}  # By the mount's path.
        self._tasks = BackgroundTasks(
            lambda error: log.error("refreshing a JWT issuer's keys failed", exc_info=error)
        )

    def readiness_warnings(self) -> list[str]:
        """Return a warning if the last fetch for any mount has failed."""
        return [WARNING] if any(each.has_failed for each in self._schedules.values()) else []

    async def run(self) -> None:
        """Start the periodic fetches whenever this node is the primary, until canceled."""
        routing = self._routing
        while True:
            await asyncio.sleep(next_poll_s(CHECK_INTERVAL_S))
            is_active = routing.accepts_writes() and routing.availability() is Availability.SERVING
            paths = jwt_entries.mount_paths(self._reader) if is_active else []
            self._schedules = {path: each for path in paths if (each := self._get_schedule(path))}
            for path, schedule in self._schedules.items():
                if time.monotonic() >= schedule.due_at_s and not schedule.is_fetching:
                    schedule.task = self._tasks.spawn(self._refresh(path, schedule))

    async def refresh_on_demand(self, path: str) -> bool:
        """Refresh a mount's keys within the rate limit. Return False if the last fetch failed.

        A fetch that is already in flight may have started before the issuer published the login's
        key, and a change of the mount discards a fetch. A second one may therefore follow.
        """
        known_keys = self._stored_keys(path)
        for _ in range(2):
            if (schedule := self._get_schedule(path)) is None:
                break
            if not schedule.is_fetching:
                if time.monotonic() < schedule.on_demand_at_s:
                    return not schedule.has_failed
                schedule.on_demand_at_s = time.monotonic() + ON_DEMAND_INTERVAL_S
                schedule.task = self._tasks.spawn(self._refresh(path, schedule))
            if schedule.task is not None:
                # Unlike `await`, `asyncio.wait` does not cancel the fetch together with the login.
                await asyncio.wait((schedule.task,))
            if self._stored_keys(path) != known_keys:
                break
            if schedule.has_failed:
                return False
        return True

    async def stop(self) -> None:
        """Cancel the fetches in flight."""
        await self._tasks.stop()

    def _stored_keys(self, path: str) -> KeySet | None:
        stored = jwt_entries.find_mount(self._reader, path)
        return stored[0].key_set if stored else None

    def _get_schedule(self, path: str) -> _Schedule | None:
        """Return the schedule of a mount's current configuration, or None if it fetches no keys."""
        mount, _ = jwt_entries.find_mount(self._reader, path) or (None, 0)
        if mount is None or mount.config is None or mount.config.pem_keys:
            return None
        if path not in self._schedules or self._schedules[path].config != mount.config:
            self._schedules[path] = _Schedule(mount.config)
        return self._schedules[path]

    async def _refresh(self, path: str, schedule: _Schedule) -> None:
        started_s = time.monotonic()
        schedule.due_at_s = started_s + RETRY_INTERVAL_S
        try:
            await self._fetch_and_store(path, schedule.config)
        except _MountChangedError, plan.OperationFailedError:
            schedule.due_at_s = schedule.on_demand_at_s = -math.inf
        except (issuer.IssuerError, plan.WriteRejectedError, plan.OutcomeUnknownError) as e:
            if not schedule.has_failed:
                log.warning(
                    "cannot refresh the keys of auth/%s, so logins use the last known keys: %s",
                    path,
                    e,
                    extra={"event": "issuer_unavailable"},
                )
            schedule.has_failed = True
        except Exception:
            schedule.has_failed = True  # The keys go stale after an unexpected error too.
            raise
        else:
            if schedule.has_failed:
                log.info("the keys of auth/%s are up to date again", path)
            schedule.has_failed = False
            schedule.due_at_s = started_s + REFRESH_INTERVAL_S

    async def _fetch_and_store(self, path: str, config: IssuerConfig) -> None:
        stored = jwt_entries.find_mount(self._reader, path)
        if stored is None or stored[0].config != config:
            raise _MountChangedError
        try:
            key_set = await issuer.load_keys(config, self._config.issuer_proxy)
        except issuer.IssuerError:
            self._require_unchanged(*stored)
            raise
        self._require_unchanged(*stored)
        mount, version = stored
        if mount.key_set == key_set:
            return
        mount = msgspec.structs.replace(mount, key_set=key_set)
        op = plan.SetOp(mount.key, msgspec.json.encode(mount), version)
        key = self._audit_access.audit_key(jwt_entries.config_path(path))
        detail = f"key_ids={[each.key_id for each in key_set.keys]}"[:256]
        audit_info = AuditInfo.for_node(self._config.node_id, "issuer_keys", wall_ms(), key, detail)
        await self._writes.write(plan.Write((op,), audit_info=audit_info))

    def _require_unchanged(self, mount: Mount, version: int) -> None:
        # The version alone is not enough, because a new mount at this path counts from 1 again.
        if jwt_entries.find_mount(self._reader, mount.path) != (mount, version):
            raise _MountChangedError
