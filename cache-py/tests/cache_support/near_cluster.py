"""A `ReplicatedCluster` with clients that keep near caches.

The faults of the cluster apply to these clients too. A client never notices a broken connection, so
only its lease protects it. Each valid copy is read after every event, and must not be stale.
"""

from collections import deque
from typing import Any

from cache_support.replicated_cluster import Call, Event, ReplicatedCluster
from mesi_cache.core.near.borrower import Borrower, HomeSession
from mesi_cache.core.near_messages import MAX_LEASE_MS, Borrow, Keepalive, Lease
from mesi_cache.core.step import Found

KEEPALIVE_MS = MAX_LEASE_MS / 3
ROUTINE_LANE, DATA_LANE = "near lease", "near data"


class _Connection:
    def __init__(self, node: Any, session_id: int) -> None:
        self.node, self.session_id, self.session = node, session_id, HomeSession()
        self.to_home: deque[Any] = deque()
        self.to_client: deque[Any] = deque()
        self.is_broken = False


class NearCluster(ReplicatedCluster):
    """An event in one of the two lanes delivers the oldest message between a client and a node."""

    def __init__(self, *args: Any) -> None:
        self.borrowers: dict[str, Borrower] = {}
        self.connections: dict[tuple[str, str], _Connection] = {}
        self.near_hits = 0
        super().__init__(*args)

    def add_client(self, client: str) -> None:
        self.borrowers[client] = Borrower(capacity=2)
        self.later(KEEPALIVE_MS, "keep_alive", client)

    def read_near(self, client: str, key: str) -> Call | None:
        """Return a completed call if the client has a valid copy."""
        copy = self.borrowers[client].lookup(key, self.now_ms)
        if copy is None:
            return None
        self.near_hits += 1
        call = Call(key, None, self.durability.versions.get(key, 0))
        self._complete(call, Found(copy.value, copy.version, "", True))
        return call

    def borrow(self, client: str, key: str) -> None:
        """Request `key` from every node that considers itself its home."""
        for name, node in self.nodes.items():
            if node.machine.placement.home(key) != name or {name, client} & self.paused:
                continue
            connection = self.connections.get((client, name))
            is_expired = connection is not None and connection.session.until_ms <= self.now_ms
            if connection is None or (is_expired and not self._is_open(connection)):
                node.disk.has_lent = True
                connection = _Connection(node, node.machine.lender.open(client, self.now_ms))
                self.connections[client, name] = connection
                self.borrowers[client].keep_alive(connection.session, self.now_ms)
            connection.session.outbox.append(Borrow(key))
        self._flush_clients()

    def _is_open(self, connection: _Connection) -> bool:
        node = connection.node
        is_running = self.nodes.get(node.name) is node
        return is_running and connection.session_id in node.machine.lender.sessions

    def keep_alive(self, client: str) -> None:
        self.later(KEEPALIVE_MS, "keep_alive", client)
        for (owner, _), connection in self.connections.items():
            if owner == client and client not in self.paused and self._is_open(connection):
                self.borrowers[client].keep_alive(connection.session, self.now_ms)
        self._flush_clients()

    def start(self, name: str) -> None:
        if name not in self.borrowers:
            super().start(name)

    def crash(self, name: str) -> None:
        if name in self.borrowers:
            self.borrowers[name] = Borrower(capacity=2)
            self.connections = {ends: c for ends, c in self.connections.items() if name not in ends}
        super().crash(name)

    def handle(self, event: Event) -> None:
        if event.lane not in (ROUTINE_LANE, DATA_LANE) or event.target in self.paused:
            super().handle(event)
            return
        ends, is_to_home = (event.source, event.target), event.source in self.borrowers
        connection = self.connections.get(ends if is_to_home else ends[::-1])
        if connection is None:
            return
        connection.is_broken |= ends in self.cut_links
        messages = connection.to_home if is_to_home else connection.to_client
        if connection.is_broken or not messages:
            return
        if not is_to_home:
            borrower = self.borrowers[event.target]
            borrower.receive(connection.session, messages.popleft())
            self._flush_clients()
        elif self._is_open(connection):
            node = self._node(event.target)
            node.run(node.machine.receive_from_client, connection.session_id, [messages.popleft()])
            self._collect(event.target)

    def _send(self, source: str, target: str, queue: deque[Any], message: Any) -> None:
        queue.append(message)
        lane = ROUTINE_LANE if isinstance(message, Keepalive | Lease) else DATA_LANE
        event = Event(0.0, 0, source, target, lane=lane)
        self.schedule(event, self.delay_ms(event))

    def _flush_clients(self) -> None:
        for (client, name), connection in self.connections.items():
            while connection.session.outbox:
                self._send(client, name, connection.to_home, connection.session.outbox.pop(0))
        self._read_all_copies()

    def _collect(self, name: str) -> None:
        super()._collect(name)
        node = self.nodes[name]
        messages, node.to_clients = node.to_clients, []
        for (client, _), connection in self.connections.items():
            for session_id, message in messages if connection.node is node else ():
                if session_id == connection.session_id and message is not None:
                    self._send(name, client, connection.to_client, message)
        self._read_all_copies()

    def _read_all_copies(self) -> None:
        for client, borrower in self.borrowers.items():
            for key in borrower.copies:
                self.read_near(client, key)
