"""The part of a start in which the node decides whether it may open its data directory.

A node does not open a damaged or outdated log until all its partitions are proven (see
`core/placement/proof.py`). It then withdraws its votes in place, and copies only what it lacks.
"""

import asyncio
import dataclasses
import logging
import os
import ssl
from collections.abc import Awaitable, Callable, Collection
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from message_queue.config import Config
from message_queue.core.placement.membership import nodes
from message_queue.core.placement.proof import find_unproven, has_single_copies, required_partitions
from message_queue.node.lifecycle.directory import SERVICE, Holdings, NodeDirectory, read_holdings
from message_queue.node.ring import bootstrap
from message_queue.storage.integrity.inspection import inspect_log
from message_queue.storage.integrity.salvage import record_loss, salvage
from message_queue.storage.log import Fsync
from message_queue.storage.recovery import ALL_PARTITIONS, RecoveryResult
from message_queue.storage.segments import read_readable_parts
from message_queue.vendor.nodekit.config.settings import ConfigError
from message_queue.vendor.nodekit.lifecycle import gate
from message_queue.vendor.nodekit.lifecycle.disk.errors import is_busy
from message_queue.vendor.nodekit.lifecycle.facts import Condition, Inspection, State
from message_queue.vendor.nodekit.lifecycle.lifecycle import Lifecycle
from message_queue.vendor.nodekit.system import remedies
from message_queue.vendor.nodekit.system.data_dir import is_in_use

log = logging.getLogger(__name__)

SURVEY_S: Final = 0.25
"""How long a node waits for its peers' reports before it writes to an intact directory."""
JOIN_SURVEY_S: Final = 2.0
"""How long a new node waits for those reports if `--peers` and `--join` are equal."""


class ClosedDirectory(NodeDirectory):
    """A data directory whose log is not open. Its facts come from the latest inspection."""

    def __init__(self, config: Config, client_ssl: ssl.SSLContext | None) -> None:
        lifecycle = Lifecycle(
            config.data_dir,
            SERVICE,
            config.node_id,
            self,
            fresh_start=remedies.fresh_start(config.data_dir, is_loopback=config.addr.is_loopback),
            require_prepared=config.require_prepared_dir,
        )
        super().__init__(config, lifecycle)
        self._holdings = Holdings()
        self._recovered = RecoveryResult()
        self._incarnation = b""  # The content of that file at the latest inspection.
        self._is_salvage_due = False  # Decided at the gate, while the peers' reports are current.
        # A directory that has an identity is bound to its position, so it cannot take a new one.
        self._may_join = config.may_join and not os.path.lexists(config.data_dir / "identity.json")
        self.inquiries = gate.Inquiries(
            self.lifecycle, SERVICE, (), secret=config.cluster_secret, client_ssl=client_ssl
        )

    def holdings(self) -> Holdings:
        """Return what the latest inspection has found."""
        return self._holdings

    async def wait_until_usable(
        self, get_stop_event: Callable[[], asyncio.Event], listen: Callable[[], Awaitable[None]]
    ) -> bool:
        """Wait like `gate.wait_until_usable`. Return False if the node must stop."""
        stop_event, cleanup = asyncio.Event(), ExitStack()

        async def begin_waiting() -> None:
            stopping = asyncio.create_task(get_stop_event().wait())
            stopping.add_done_callback(lambda _: stop_event.set())
            cleanup.callback(stopping.cancel)
            await listen()

        with cleanup:
            return await gate.wait_until_usable(
                self.lifecycle,
                self._inspect,
                self.inquiries,
                stop_event=stop_event,
                listen=begin_waiting,
                survey_s=JOIN_SURVEY_S if self._may_join else SURVEY_S,
                is_usable=self._is_usable,
            )

    def choose_config(self) -> Config:
        """Return the configuration to start with, after `wait_until_usable`.

        If equal `--peers` and `--join` list a new node, it is either an initial node or an addition
        to a cluster. It joins if a running cluster would reject it as an initial node: the list's
        length is not the cluster's original size, or the node at its place in the list has left.
        A joining node never bootstraps a cluster.
        """
        config, lifecycle = self._config, self.lifecycle
        is_addition = any(
            peer.ring.founders != len(config.peers)
            or config.position not in dict(peer.ring.members)
            for report, peer in read_holdings(lifecycle.running_peers())
            if report.cluster_id and peer.ring
        )
        if self._may_join and lifecycle.condition is Condition.EMPTY and is_addition:
            return dataclasses.replace(config, peers=(), join=config.peers, position=-1)
        return config

    def take_log(self) -> RecoveryResult:
        """Return the log to open, after a salvage if one is due. The directory must be locked."""
        path, ring = self._config.data_dir, self._holdings.ring
        if read_readable_parts(path / "incarnation") != self._incarnation:
            raise ConfigError(f"{path} was used by another process during this start")
        if self._is_salvage_due:
            problem = self.lifecycle.inspection.problem
            log.error("%s: continuing with the intact records", problem)
            record_loss(path, problem)
            salvage(path, ring)
            return inspect_log(path, ())[1]
        if self.lifecycle.condition is Condition.OUTDATED:
            self._recovered.withdraw_all()
        return self._recovered

    def _inspect(self) -> Inspection:
        try:
            return self._read_directory()
        except OSError as error:
            path = Path(error.filename or self._config.data_dir)
            if is_busy(error, path):
                raise  # The gate tries again.
            raise ConfigError(f"{path}: {error.strerror or error}") from error

    def _read_directory(self) -> Inspection:
        config, path = self._config, self._config.data_dir
        if is_in_use(path):
            raise ConfigError(f"{path} is in use by another process")
        self._incarnation = read_readable_parts(path / "incarnation")
        assignment = bootstrap.initial_assignment(config)
        position, ring = (assignment.position, assignment.ring) if assignment else (-1, None)
        partitions = required_partitions(ring, position) if ring else ()
        self._recovered = RecoveryResult()  # Two indexes of a large log may not fit in memory.
        inspection, self._recovered = inspect_log(path, partitions)
        self._holdings = replace(
            Holdings.from_states(position, ring, self._recovered.states),
            is_corrupt=bool(self._recovered.damaged) and not self._recovered.missing,
        )
        members = nodes(ring) if ring else {}
        addresses = {member.addr for node, member in members.items() if node != position}
        addresses.update(map(str, (*config.peers, *config.join)))
        addresses -= {str(config.addr), str(config.public_addr)}
        urls = [f"{config.scheme}://{address}" for address in sorted(addresses)]
        if urls != self.inquiries.urls:
            self.inquiries.urls, self.inquiries.untried = urls, set(urls)
        if inspection.condition is Condition.EMPTY and not self._may_join:
            self.inquiries.untried = set()  # There is nothing that a survey could protect.
        return inspection

    def _is_usable(self, lifecycle: Lifecycle) -> bool:
        self._is_salvage_due = lifecycle.state is State.WAITING and self._may_salvage()
        return gate.can_open(lifecycle) or self._is_salvage_due

    def _may_salvage(self) -> bool:
        """Return whether the node continues after damage without proof and without an operator.

        Waiting is useless for corrupt records that have no other copy. Without `--fsync=always`, a
        power failure can damage all logs, and the operator has accepted that. A missing file can
        always return. So can the data of a peer that is down, empty or outdated, which a salvage
        would supersede.
        """
        own, lifecycle = self._holdings, self.lifecycle
        if lifecycle.condition is not Condition.DAMAGED or own.ring is None or not own.is_corrupt:
            return False
        if has_single_copies(own.ring):
            return True
        if self._config.fsync == Fsync.ALWAYS:
            return False
        sources: dict[int, Collection[int]] = {}
        for report, peer in read_holdings(lifecycle.running_peers()):
            if report.is_foreign_to(lifecycle.record.cluster_id):
                continue
            if report.condition.is_current:
                sources[peer.position] = peer.complete
            elif report.condition is Condition.DAMAGED and peer.is_corrupt:
                sources[peer.position] = ALL_PARTITIONS
        return not find_unproven(own.ring, own.position, sources)
