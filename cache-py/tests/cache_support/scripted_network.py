"""The cluster behind the scenario files: a `ManualNetwork` with crashes, cut links and backups."""

import copy

import msgspec

from cache_support.manual_network import LEASE_MS, ManualNetwork
from mesi_cache.core.machine import Machine
from mesi_cache.core.messages import Hello, Message, Relay, Renew, RenewAck
from mesi_cache.core.replication_messages import Heartbeat, LeaseGrant
from mesi_cache.core.settings import Settings


def is_heartbeat(message: Message) -> bool:
    """Return whether a message only announces a node or renews a lease."""
    if isinstance(message, Relay):
        return is_heartbeat(message.message)
    if isinstance(message, RenewAck):
        return not message.pending
    return isinstance(message, Hello | Renew | Heartbeat | LeaseGrant)


class ScriptedNetwork(ManualNetwork):
    """A network in which `machines` contains only the running nodes."""

    def __init__(self, *names: str, capacity: int, copies: int = 1) -> None:
        self.copies = copies
        self.cuts: set[frozenset[str]] = set()
        # The epoch in which each message was sent, by the message's id().
        self._sender_epochs: dict[int, int] = {}
        super().__init__(*names, capacity=capacity)
        for name in names:
            self._start_heartbeats(self.machines[name])

    def settings(self, name: str) -> Settings:
        settings = super().settings(name)
        return msgspec.structs.replace(settings, copies=self.copies, member_lease_ms=LEASE_MS)

    def _start_heartbeats(self, machine: Machine) -> None:
        if self.copies > 1:
            self._nodes[machine.settings.me].run(machine.start)

    def post(self, source: str, target: str, message: Message) -> None:
        if self.can_reach(source, target):
            message = copy.copy(message)  # A node may send one object several times.
            self._sender_epochs[id(message)] = self.machines[source].epoch
            super().post(source, target, message)

    def receive(self, source: str, target: str, message: Message) -> None:
        self._nodes[target].receive(source, self._sender_epochs[id(message)], message)

    def can_reach(self, source: str, target: str) -> bool:
        return target in self.machines and frozenset((source, target)) not in self.cuts

    def deliver_heartbeats(self) -> None:
        """Deliver every heartbeat that is not queued behind another kind of message."""
        while links := [
            link for link, queue in self.in_flight.items() if queue and is_heartbeat(queue[0])
        ]:
            self.deliver(*links[0])

    def cut(self, first: str, second: str) -> None:
        """Cut a link in both directions, and drop its messages."""
        self.cuts.add(frozenset((first, second)))
        self.in_flight.pop((first, second), None)
        self.in_flight.pop((second, first), None)

    def heal(self, first: str, second: str) -> None:
        self.cuts.discard(frozenset((first, second)))

    def crash(self, name: str) -> None:
        """Stop a node, and drop the messages to it. Those that it has sent stay in flight."""
        del self.machines[name], self._nodes[name]
        for source in self.names:
            self.in_flight.pop((source, name), None)

    def restart(self, name: str) -> None:
        """Start a node from its disk. If the node is running, replace its process."""
        self._start_heartbeats(self.start(name, self._disks[name].epoch + 1))
