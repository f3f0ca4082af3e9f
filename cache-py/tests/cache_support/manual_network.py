"""A cluster of protocol state machines in which the test delivers every message."""

from cache_support.step_executor import NodeDisk, StepExecutor, start_machine
from mesi_cache.core.machine import Machine
from mesi_cache.core.members import initial_members
from mesi_cache.core.messages import Message
from mesi_cache.core.records import IdempotencyKey, LogEntry, Operation, Record
from mesi_cache.core.settings import Policy, Settings
from mesi_cache.core.step import Response, Step, Transition

LEASE_MS = 1_000


class _ManualNode(StepExecutor):
    """A node that records its effects in the network's public attributes."""

    def __init__(self, network: ManualNetwork, machine: Machine, disk: NodeDisk) -> None:
        super().__init__(machine, disk)
        self._network = network

    def new_step(self) -> Step:
        return self._network.step()

    def commit(self, step: Step) -> None:
        self._network.log[self.name] += step.log
        self._network.transitions[self.name] += step.transitions
        super().commit(step)

    def send(self, target: str, message: Message) -> None:
        self._network.post(self.name, target, message)

    def respond(self, token: int, response: Response) -> None:
        assert (self.name, token) not in self._network.responses, "duplicate response"
        self._network.responses[self.name, token] = response

    def load(self, key: str) -> None:
        if self._network.store_error:
            self.run(self.machine.directory.load_failed, key, self._network.store_error)
        else:
            super().load(key)


class ManualNetwork:
    """One `Machine` per node, connected by message queues.

    `in_flight[a, b]` holds the undelivered messages from a to b, oldest first. A node's messages to
    itself and its loads from main memory (its backing store) complete immediately.
    """

    def __init__(
        self, *names: str, capacity: int = 4, policy: Policy = "lru", capacity_bytes: int = 1 << 62
    ) -> None:
        self.capacity_bytes = capacity_bytes
        self.now_ms = 1_000.0
        self.cluster_ms = 5_000_000.0
        self.capacity = capacity
        self.policy: Policy = policy
        self.names = list(names)
        self.machines: dict[str, Machine] = {}
        self._nodes: dict[str, _ManualNode] = {}
        self._disks = {name: NodeDisk(initial_members(names)) for name in names}
        self.log: dict[str, list[LogEntry]] = {name: [] for name in names}
        self.in_flight: dict[tuple[str, str], list[Message]] = {}
        self.responses: dict[tuple[str, int], Response] = {}
        self.transitions: dict[str, list[Transition]] = {name: [] for name in names}
        self.store_error = ""  # If set, loads fail with this reason.
        for name in names:
            self.start(name, 1)
        self.share_epochs()

    @property
    def memory(self) -> dict[str, dict[str, Record]]:
        """The records in each node's main memory."""
        return {name: disk.records for name, disk in self._disks.items()}

    def settings(self, name: str) -> Settings:
        return Settings(
            name,
            self.capacity,
            LEASE_MS,
            resend_ms=100,
            call_timeout_ms=4_000,
            policy=self.policy,
            capacity_bytes=self.capacity_bytes,
        )

    def start(self, name: str, epoch: int) -> Machine:
        """Start or restart node `name`, restoring the outcomes of earlier writes from its log.

        `epoch` counts the node's starts. After a restart, the node waits for its old leases.
        """
        settings = self.settings(name)
        disk = self._disks[name]
        machine = self.machines[name] = start_machine(settings, disk, self.now_ms, epoch)
        self._nodes[name] = _ManualNode(self, machine, disk)
        self.responses = {
            call: response for call, response in self.responses.items() if call[0] != name
        }
        return machine

    def share_epochs(self) -> None:
        """Give every machine the current epoch of every other machine."""
        for machine in self.machines.values():
            for name, peer in self.machines.items():
                machine.epochs[name] = peer.epoch

    def key_with_home(self, home: str, index: int = 0) -> str:
        """Return the key at position `index` among those whose home (storing node) is `home`."""
        placement = self.machines[self.names[0]].placement
        keys = (f"k{i}" for i in range(200))
        return [key for key in keys if placement.home(key) == home][index]

    def step(self) -> Step:
        """Return an empty step at the current time, in which a machine collects its effects."""
        return Step(self.now_ms, self.cluster_ms)

    def submit(
        self, name: str, key: str, operation: Operation | None = None, once: str = ""
    ) -> tuple[str, int]:
        """Start a client call on node `name`.

        The call is a read if `operation` is None. `once` is an optional idempotency key. The
        returned (node, token) pair identifies the call in `responses`.
        """
        idempotency_key = (
            IdempotencyKey.for_operation(once, key, operation) if once and operation else None
        )
        submit = self.machines[name].cache.submit
        return name, self._nodes[name].run(submit, key, operation, idempotency_key)

    def execute(self, name: str, step: Step) -> None:
        """Execute the effects of a step of machine `name`."""
        self._nodes[name].execute(step)

    def post(self, source: str, target: str, message: Message) -> None:
        """Put a message in flight."""
        self.in_flight.setdefault((source, target), []).append(message)

    def deliver(self, source: str, target: str, kind: type | None = None) -> Message:
        """Deliver and return the oldest message in flight, or the oldest of type `kind`."""
        queue = self.in_flight[source, target]
        index = next(i for i, m in enumerate(queue) if kind is None or isinstance(m, kind))
        message = queue.pop(index)
        self.receive(source, target, message)
        return message

    def receive(self, source: str, target: str, message: Message) -> None:
        """Pass `message` to `target` directly, without removing it from `in_flight`."""
        self._nodes[target].receive(source, self.machines[source].epoch, message)

    def deliver_all(self) -> None:
        """Deliver messages until none is in flight."""
        while any(self.in_flight.values()):
            for (source, target), queue in list(self.in_flight.items()):
                if queue:
                    self.deliver(source, target)

    def drop_all(self) -> None:
        self.in_flight.clear()

    def advance(self, ms: float) -> None:
        """Advance the clocks and run all timers, without delivering any message."""
        end_ms = self.now_ms + ms
        while self.now_ms < end_ms:
            self.now_ms = min(end_ms, self.now_ms + 50)
            self.cluster_ms += 50
            for node in self._nodes.values():
                node.tick()

    def state(self, name: str, key: str) -> str:
        """Return the state of the copy of `key` on node `name`, or "I" (invalid) if it has none."""
        line = self.machines[name].cache.table.get(key)
        return str(line.state) if line else "I"

    def entry_state(self, name: str, key: str) -> str:
        """Return the state of the directory entry of `key`, or "N" if it is not loaded."""
        entry = self.machines[name].directory.entries.get(key)
        return str(entry.state) if entry else "N"
