"""A random workload with faults for the unmodified servers in `servers.py`.

Clients use `QueueClient` and plain HTTP. Meanwhile, an operator changes the ring, replaces tokens,
takes a backup and restores it. The history checker verifies that no message is lost, invented,
stored twice or delivered after its ack. The clients in `delivery_workloads.py` check the order of
streams, redeliveries, dead letters and topics. The nodes' invariants are checked throughout.
"""

import asyncio
from contextlib import aclosing, suppress
from functools import partial
from itertools import count
from typing import Any, Final
from urllib.parse import quote

from message_queue.client import QueueError
from message_queue.clock import monotonic_ms
from message_queue.core.replication.replicator import CLOCK_RECORD_INTERVAL_MS
from queue_support.sim.delivery_workloads import (
    SETTLE_S,
    DeadLetterWorkload,
    LeaseWorkload,
    TopicWorkload,
)
from queue_support.sim.liveness import QueueLiveness
from queue_support.sim.node_invariants import check_nodes
from queue_support.sim.servers import INITIAL_NODES, WAIT_LIMIT_S, Server, ServerCluster
from testkit.checkers import total_queue
from testkit.damage import Damage, apply_damage
from testkit.history import History
from testkit.sim.coverage import Coverage

QUEUES: Final = ("alpha", "beta", "gamma")
BACKLOG_QUEUE: Final = "backlog"
"""A queue without consumers, so that compaction has to move its messages."""
RESTORED_QUEUE: Final = "restored"
TTL_QUEUES: Final = tuple(f"ttl{n}" for n in range(8))
"""Queues with different owners. Each holds one message that must not expire."""
VISIBILITY_MS: Final = 1000
TTL_MS: Final = 1_800_000
"""A lifetime that is longer than any run, and shorter than a step of the wall clock."""
CLOCK_STEP_S: Final = 3600
SLOW_SYNC_S: Final = 0.03
"""After a sync that takes this long, the log moves its writes to the writer thread."""
RELOAD_S: Final = 1.6
"""A node polls its tokens file every 0.5 s, and loads it once it has been stable for 0.4 s."""
CHECK_INTERVAL: Final = 100
"""The number of event loop iterations between checks of the invariants."""
FAULTS: Final = (
    "kill",
    "power_cut",
    "crash_before_sync",
    "power_cut_before_sync",
    "failed_sync",
    "terminate",
    "pause",
    "isolate",
    "reset",
    "clock_step",
    "wipe",
    "damage",
    "hung_disk",
    "full_disk",
    "cut_link",
)


class ServerWorkload:
    """One run of the workload. A run either changes the ring or loses disks."""

    def __init__(self, cluster: ServerCluster, *, changes_ring: bool) -> None:
        self.cluster = cluster
        self.rng = cluster.rng
        self.loop = cluster.loop
        self.coverage = cluster.coverage
        self.changes_ring = changes_ring
        self.history = History(clock=lambda: int(self.loop.time() * 1e6))
        self.members = cluster.servers[:INITIAL_NODES]
        """The machines that are restarted after a fault."""
        self.wipeable_machine = self.rng.choice(self.members)
        """The only machine whose disk may be lost, so that every commit keeps another copy."""
        self.stopped = False
        self._numbers = count()
        self._resumed_s: dict[Server, float] = {}

    # Clients

    def _next_body(self) -> str:
        return f"{next(self._numbers)} " + "x" * self.rng.choice((10, 10, 1000, 3000))

    async def produce_on_stream(self, queues: tuple[str, ...]) -> None:
        async with self.cluster.client(timeout=5) as client:
            while not self.stopped:
                queue, size = self.rng.choice(queues), self.rng.choice((1, 1, 4))
                bodies = [self._next_body() for _ in range(size)]
                operation = self.history.invoke("stream", "produce", queue, bodies)
                try:
                    ids = await client.produce_many(queue, bodies)
                except QueueError:
                    self.history.unknown(operation, {"batch": True})
                else:
                    self.history.ok(operation, list(ids), {"batch": True})
                await asyncio.sleep(self.rng.uniform(0, 0.15 if queue in QUEUES else 0.5))

    async def consume_on_stream(self, queue: str) -> None:
        """Subscribe for short periods, so that the checker can detect an ack that was undone."""
        async with self.cluster.client(timeout=5) as client:
            while not self.stopped:
                started_us = int(self.loop.time() * 1e6)
                with suppress(TimeoutError, QueueError):
                    async with asyncio.timeout(1.5), aclosing(client.consume(queue)) as messages:
                        async for message in messages:
                            delivery = self.history.invoke("stream", "consume", queue, {})
                            delivery.invoked_us = started_us
                            self.history.ok(delivery, [{"id": message.id, "body": message.body}])
                            ack = self.history.invoke("stream", "ack", queue, message.id)
                            await message.ack()
                            self.history.ok(ack)

    async def use_http(self) -> None:
        """Produce, consume and ack through random nodes, without retries."""
        while not self.stopped:
            queue, body = self.rng.choice(QUEUES), self._next_body()
            await self._request("produce", queue, body, "/produce", {"queue": queue, "body": body})
            path = f"/consume?queue={queue}&max=10"
            if messages := await self._request("consume", queue, {}, path):
                ids = [message["id"] for message in messages]
                await self._request("ack", queue, ids, "/ack", {"message_ids": ids})
            await asyncio.sleep(self.rng.uniform(0, 0.1))

    async def _request(
        self, kind: str, queue: str, argument: object, path: str, body: object = None
    ) -> Any:
        """Send a request and record it in the history. Return its result, or None."""
        operation = self.history.invoke("http", kind, queue, argument)
        machine, method = self.rng.choice(self.members), "POST" if body else "GET"
        status, response = await self.cluster.request(machine, method, path, body)
        assert status in (0, 200, 201, 204, 503, 507), (path, status, response)
        if 200 <= status < 300:
            result = response.get("messages", []) if kind == "consume" else response.get("id")
            self.history.ok(operation, result)
            return result
        if response.get("definite"):
            self.history.fail(operation)
        else:
            self.history.unknown(operation)
        return None

    # The operator

    async def replace_tokens(self) -> None:
        for number in count():
            if self.stopped:
                return
            written_s = self.loop.time()
            self.cluster.write_tokens(f"token{number}")
            await asyncio.sleep(RELOAD_S)
            machine = self.rng.choice(self.members)
            for token, expected in ((f"token{number}", 200), (f"token{number - 1}", 401)):
                status, _ = await self.cluster.request(machine, "GET", "/ring", token=token)
                if status not in (0, 503) and self._resumed_s.get(machine, 0) < written_s:
                    assert status == expected, f"{machine.name} responded to {token} with {status}"
                    self.coverage.hit("tokens_checked")

    async def back_up_and_restore(self, delay_s: float) -> list[str]:
        """Check a backup, and restore its backlog into another queue. Return those bodies."""
        await asyncio.sleep(delay_s)
        confirmed = {
            body: message_id
            for operation in self.history
            if operation.kind == "produce" and operation.status == "ok"
            for body, message_id in zip(
                _as_list(operation.argument), _as_list(operation.result), strict=True
            )
        }
        page = await self.cluster.call("GET", "/admin/backup")
        records = page["records"]
        while "next" in page:
            page = await self.cluster.call("GET", f"/admin/backup?after={quote(page['next'])}")
            records += page["records"]
        messages = [record for record in records if record["type"] == "message"]
        saved = {record["body"].strip('"') for record in messages}
        acked = {
            message_id
            for operation in self.history
            if operation.kind == "ack"
            for message_id in _as_list(operation.argument)
        }
        missing = {confirmed[body] for body in confirmed.keys() - saved} - acked
        assert not missing, f"the backup lacks {missing}"
        backlog = [r | {"queue": RESTORED_QUEUE} for r in messages if r["queue"] == BACKLOG_QUEUE]
        for offset in range(0, len(backlog), 3):
            body = {"run": 1, "offset": offset, "records": backlog[offset : offset + 3]}
            for _ in range(self.rng.choice((1, 2))):  # A repeated request must store nothing.
                await self.cluster.call("POST", "/admin/restore", body)
        self.coverage.hit("restored", len(backlog))
        return [record["body"].strip('"') for record in backlog]

    async def change_ring(self) -> None:
        """Add a machine and remove a random one, which is the next to join."""
        while not self.stopped:
            [joiner] = [machine for machine in self.cluster.servers if machine not in self.members]
            self.members.append(joiner)
            joiner.start()
            await self._wait_for_members(self.members)
            self.coverage.hit("joined")
            leaver = self.rng.choice(self.members)
            await self._wait_for_members([m for m in self.members if m is not leaver], leaver)
            self.members.remove(leaver)
            leaver.erase()
            leaver.joins = True
            self.coverage.hit("left")

    async def _wait_for_members(self, members: list[Server], leaver: Server | None = None) -> None:
        """Wait until all members report a stable ring. Request the leave until it has started."""
        deadline_s, addresses = self.loop.time() + WAIT_LIMIT_S, {m.addr for m in members}
        for machine in members:
            while True:
                ring = await self.cluster.call("GET", "/ring", via=machine)
                if ring["change"] is None:
                    if {node["addr"] for node in ring["nodes"]} == addresses:
                        break
                    if leaver is not None:
                        body = {"addr": leaver.addr}
                        await self.cluster.request(machine, "POST", "/admin/leave", body)
                assert self.loop.time() < deadline_s, f"the ring change is stuck: {ring['change']}"
                await asyncio.sleep(0.3)

    # Faults

    async def inject_faults(self) -> None:
        """Inject half of the kinds of fault in random order, and then random ones.

        A run is too short for all kinds. Runs with and without a ring change take different halves,
        so that two consecutive seeds cover every kind.
        """
        half = FAULTS[self.changes_ring :: 2]
        kinds = self.rng.sample(half, len(half))
        while kinds or not self.stopped:
            kind = kinds.pop() if kinds else self.rng.choice(FAULTS)
            self.coverage.hit(f"fault_{kind}")
            await self._inject(kind, self.rng.choice(self.members), self.rng.uniform(0.02, 1.5))
            for machine in self.members:
                if machine.process is None:
                    machine.sync_s = self.rng.choice((0.0002, SLOW_SYNC_S))
                    machine.start()
            await asyncio.sleep(self.rng.uniform(0.1, 1.5))

    async def _inject(self, kind: str, victim: Server, duration_s: float) -> None:
        cluster, process = self.cluster, victim.process
        match kind:
            case "kill":
                victim.kill(loses_power=self.rng.random() < 0.5)
            case "power_cut":
                # The disks stall first, so that writes are waiting when the power fails.
                for machine in self.members:
                    machine.sync_s, machine.write_delay_s = SLOW_SYNC_S, 0.3
                await asyncio.sleep(duration_s)
                cluster.cut_power()
                return
            case "crash_before_sync":
                victim.before_next_sync = victim.kill
            case "power_cut_before_sync":
                victim.before_next_sync = partial(victim.kill, loses_power=True)
            case "failed_sync" if victim.node is not None and victim.node.leaders:
                victim.fail_next_sync()
            case "terminate" if process is not None:
                victim.terminate()
                # If the victim has just left the ring, `change_ring` restarts it without a pause.
                assert await cluster.until(lambda: victim.process is not process) < 5
            case "pause" if process is not None:
                self._resumed_s[victim] = self.loop.time() + duration_s
                process.pause()
                self.loop.call_later(duration_s, process.resume)
            case "isolate":
                cluster.isolate(victim)
                self.loop.call_later(2 * duration_s, self.loop.net.heal)
            case "cut_link":
                peer = self.rng.choice([each for each in self.members if each is not victim])
                one_way = self.rng.random() < 0.5
                self.loop.net.blackhole_between(victim.name, peer.name, one_way=one_way)
                self.loop.call_later(2 * duration_s, self.loop.net.heal)
            case "reset":
                self.loop.net.reset(lambda _: self.rng.random() < 0.5)
                return
            case "clock_step":
                # A node that loses its disk after its clock went back needs an operator.
                for machine in self.members:
                    steps = (1,) if machine is self.wipeable_machine else (1, 0, -1)
                    machine.clock_error_s += CLOCK_STEP_S * self.rng.choice(steps)
                # Until the nodes have stored a new reading, a power failure would make a majority's
                # step look like downtime, which does expire messages (guarantee 10).
                await asyncio.sleep(1.5 * CLOCK_RECORD_INTERVAL_MS / 1000)
                return
            case "wipe" if not self.changes_ring:
                self.wipeable_machine.erase()
            case "damage" if not self.changes_ring:
                self._damage_a_file(self.wipeable_machine)
            case "hung_disk":
                self._resumed_s[victim] = self.loop.time() + 2 * duration_s + 0.1
                victim.hang_disk()
                self.loop.call_later(2 * duration_s, victim.resume_disk)
                await asyncio.sleep(duration_s)
            case "full_disk" if victim.node is not None and victim.node.leaders:
                victim.capacity_bytes = 32 << 20
                victim.fill_disk()
                await asyncio.sleep(duration_s)
                victim.free_disk()
                victim.capacity_bytes = None
            case _:
                return
        await asyncio.sleep(duration_s)
        victim.before_next_sync = None

    def _damage_a_file(self, machine: Server) -> None:
        machine.kill()
        paths = [path for path in sorted(machine.directory.glob("log/*")) if path.is_file()]
        if paths:
            apply_damage(self.rng.choice(paths), self.rng.choice(list(Damage)), self.rng)

    # Running and checking

    async def run(self, seconds: float) -> Coverage:
        cluster = self.cluster
        cluster.expected_errors += ["Disk failing", "Disk stalled", "Disk full", "damaged records"]
        # The ring can change during the fault "full_disk". The node then relies on its peers' ring.
        cluster.expected_errors.append("of the ring: No space left on device")
        for queue in (*QUEUES, BACKLOG_QUEUE, RESTORED_QUEUE):
            settings = {"max_deliveries": None, "visibility_ms": VISIBILITY_MS}
            await cluster.call("PUT", f"/queues/{queue}", settings)
        for queue in TTL_QUEUES:
            await cluster.call("POST", "/produce", {"queue": queue, "body": "", "ttl_ms": TTL_MS})
        arguments = cluster, self.members, lambda: self.stopped
        checks = (
            LeaseWorkload(*arguments),
            DeadLetterWorkload(*arguments),
            TopicWorkload(*arguments),
        )
        for check in checks:
            await check.prepare()
        self.loop.after_iteration = self._check_invariants
        work = [
            self.back_up_and_restore(self.rng.uniform(0.3, 0.7) * seconds),
            self.produce_on_stream(QUEUES),
            self.produce_on_stream((BACKLOG_QUEUE,)),
            *map(self.consume_on_stream, QUEUES[:2]),
            self.use_http(),
            self.replace_tokens(),
            self.inject_faults(),
            *(check.run() for check in checks),
        ]
        if self.changes_ring:
            work.append(self.change_ring())
        self.loop.call_later(seconds, setattr, self, "stopped", True)
        restored_bodies, *_ = await asyncio.gather(*work)
        self.loop.net.heal()
        self._count_maintenance()
        await self._slow_down()
        # Everything that is checked must come from the disks.
        cluster.cut_power()
        await cluster.start(*self.members)
        await self._check_history()
        await asyncio.sleep(SETTLE_S)
        for check in checks:
            await check.check()
        assert [m["body"] for m in await cluster.consume_all(RESTORED_QUEUE)] == restored_bodies
        for queue in TTL_QUEUES:
            assert await cluster.consume_all(queue), f"the message in {queue} expired early"
        assert not any(1 in machine.exit_codes for machine in cluster.servers), "a node halted"
        return self.coverage

    async def _slow_down(self) -> None:
        """Fail over or restart at a random time scale, while clients add to the history."""
        self.stopped = False
        clients = asyncio.gather(
            self.produce_on_stream(QUEUES), self.consume_on_stream(QUEUES[0]), self.use_http()
        )
        await QueueLiveness(self.cluster, self.members).run_random(self.cluster.seed)
        self.stopped = True
        await clients

    def _check_invariants(self) -> None:
        if self.loop.iterations % CHECK_INTERVAL:
            return
        # Each process has its own directory, so this excludes the nodes of earlier processes.
        nodes = [
            machine.node
            for machine in self.members
            if machine.node is not None and machine.node.config.data_dir == machine.directory
        ]
        is_thorough = self.loop.iterations % (25 * CHECK_INTERVAL) == 0
        check_nodes([(node, monotonic_ms()) for node in nodes], is_thorough=is_thorough)
        for node in nodes:
            self.coverage.hit("retries_waiting", bool(node.router.retries))
            for leader in node.leaders.values():
                if len(leader.batches) > 1:
                    self.coverage.hit("two_batches_in_flight")
                if leader.machine.queues.table.waiting_batches.bytes:
                    self.coverage.hit("waiting_batches")

    def _count_maintenance(self) -> None:
        for machine in self.members:
            if machine.node is not None and min(machine.node.store.log.sizes) > 1:
                self.coverage.hit("compacted_logs")

    async def _check_history(self) -> None:
        leftovers: list[str] = []
        for queue in (*QUEUES, BACKLOG_QUEUE):
            operation = self.history.invoke("checker", "consume", queue, {})
            messages = await self.cluster.consume_all(queue)
            self.history.ok(operation, messages)
            leftovers += [message["id"] for message in messages]
        total_queue.check(self.history, leftovers=leftovers).require()
        for operation in self.history:
            self.coverage.hit(f"{operation.process}_{operation.kind}_{operation.status}")


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]
