"""Compare the CPU time per message of the queue's replication protocol with that of Raft.

Three nodes run in one process with one partition, without network or disk I/O. The benchmark
measures their total CPU time for appending, encoding, decoding, validating, applying and
acknowledging. The Raft variant uses the lock manager's Raft core, with the queue's record set as
its state machine. Both variants get the same records, and Raft stores each batch as one entry.

Run it from the root of the repository:

    PYTHONPATH=queue-py:distributed-lock-py/src .venv/bin/python queue-py/bench/consensus.py
"""

import argparse
import statistics
import time
from collections import deque
from collections.abc import Callable

import msgspec

from lock_manager.core import raft
from message_queue.core import replication
from message_queue.core.messages import Ack, Frame, LogEntry, PeerMessage, put_entry
from message_queue.core.replication.state import RecordSet

META = b"m" * 24
BODY = b"b" * 256
encode = msgspec.msgpack.Encoder().encode


class QueueReplication:
    """Three nodes that use the queue's replication protocol."""

    def __init__(self) -> None:
        self.now_ms = 1_000
        self.inbox: deque[tuple[int, bytes]] = deque()
        self.nodes = [
            replication.Replicator(
                replication.ReplicationConfig(
                    node=n, nodes=3, incarnation=1, preference=((0, 1, 2),), fresh=True, seed=n + 1
                ),
                {},
                0,
                self.now_ms,
            )
            for n in range(3)
        ]
        self.committed = 0
        while not self.nodes[0].may_serve(0, self.now_ms):
            self.now_ms += 50
            for n, node in enumerate(self.nodes):
                self.apply_effects(n, node.tick(self.now_ms))
            self.deliver_all()
        self.epoch = self.nodes[0].epoch(0)

    def apply_effects(self, n: int, effects: replication.Effects) -> None:
        """Queue node `n`'s messages, record its commits and confirm its writes immediately."""
        frames: dict[int, list[PeerMessage]] = {}
        for recipient, message in effects.send:
            frames.setdefault(recipient, []).append(message)
        for recipient, batch in frames.items():
            self.inbox.append((recipient, encode(Frame(n, 1, tuple(batch)))))
        for commit in effects.committed:
            self.committed = commit.upto
        if effects.batch:
            for record in effects.persist:
                encode(record)
            self.apply_effects(n, self.nodes[n].on_durable(effects.batch, self.now_ms))

    def deliver_all(self) -> None:
        """Deliver messages until none are left."""
        while self.inbox:
            recipient, raw = self.inbox.popleft()
            frame = msgspec.msgpack.decode(raw, type=Frame)
            node = self.nodes[recipient]
            self.apply_effects(
                recipient,
                node.receive_all(frame.sender, frame.incarnation, frame.messages, self.now_ms),
            )

    def propose(self, drafts: tuple[replication.Draft, ...]) -> int:
        """Replicate records until they commit, and return the first sequence number."""
        [first], effects = self.nodes[0].propose_all([(0, drafts)], self.now_ms)
        assert first
        self.apply_effects(0, effects)
        self.deliver_all()
        assert self.committed >= first
        return first

    def produce(self, count: int) -> int:
        """Store `count` messages and return the first sequence number."""
        return self.propose((replication.RunDraft(META, (BODY,) * count),))

    def ack(self, seqs: range) -> None:
        """Acknowledge messages."""
        targets = tuple((self.epoch, seq, seq) for seq in seqs)
        self.propose((replication.AckDraft(targets),))


class Raft:
    """Three Raft cores, each with the queue's record set as its state machine."""

    def __init__(self) -> None:
        self.now_ms = 1_000
        self.inbox: deque[tuple[int, bytes]] = deque()
        configuration = raft.Configuration(tuple(raft.Member(node_id=n) for n in (1, 2, 3)))
        self.nodes = {
            n: raft.RaftCore(
                raft.RaftConfig(node_id=n, bootstrap=configuration),
                raft.RestoredState(),
                lambda limit: limit // 2,
                self.now_ms,
            )
            for n in (1, 2, 3)
        }
        self.machines = {n: RecordSet() for n in self.nodes}
        self.decoder = msgspec.msgpack.Decoder(tuple[raft.Message, ...])
        self._records_decoder = msgspec.msgpack.Decoder(tuple[LogEntry, ...])
        self.seq = 0
        self.nodes[1].campaign(self.now_ms)
        self.flush(1)
        self.deliver_all()
        assert self.nodes[1].role is raft.Role.LEADER
        self.epoch = self.nodes[1].term

    def flush(self, n: int) -> None:
        """Carry out all pending effects of node `n`."""
        node, machine = self.nodes[n], self.machines[n]
        while node.has_effects:
            effects = node.drain()
            frames: dict[int, list[raft.Message]] = {}
            for message in effects.messages:
                frames.setdefault(message.to, []).append(message)
            for recipient, batch in frames.items():
                self.inbox.append((recipient, encode(batch)))
            for entry in effects.committed:
                if entry.kind is raft.EntryKind.COMMAND:
                    for record in self._records_decoder.decode(entry.payload):
                        machine.apply(entry.term, record)
            if effects.persist is not None:
                encode(effects.persist)
                node.persisted(effects.persist.seq, self.now_ms)
        if node.state.delivered_index - node.state.log.snapshot.index >= 1_000:
            node.snapshot_taken(node.state.delivered_index, b"", 100)

    def deliver_all(self) -> None:
        """Deliver messages until none are left."""
        while self.inbox:
            recipient, raw = self.inbox.popleft()
            for message in self.decoder.decode(raw):
                self.nodes[recipient].step(message, self.now_ms)
            self.flush(recipient)

    def propose(self, payload: bytes) -> None:
        """Replicate one log entry until the leader has applied it."""
        accepted = self.nodes[1].propose([payload])
        assert isinstance(accepted, raft.Accepted)
        self.flush(1)
        self.deliver_all()
        assert self.nodes[1].state.delivered_index >= accepted.last_index

    def produce(self, count: int) -> int:
        """Store `count` messages and return the first sequence number."""
        first = self.seq + 1
        self.seq += count
        self.propose(encode((put_entry(first, META, [BODY] * count),)))
        return first

    def ack(self, seqs: range) -> None:
        """Acknowledge messages."""
        self.seq += 1
        self.propose(encode((Ack(self.seq, tuple((self.epoch, s, s) for s in seqs)),)))


def measure_cpu_us(
    cluster: QueueReplication | Raft, batch_size: int, messages: int
) -> tuple[float, float]:
    """Return the CPU time per produced message and per acknowledgment, in microseconds."""
    rounds = max(1, messages // batch_size)
    cluster.produce(batch_size)
    start_s = time.process_time()
    first_seqs = [cluster.produce(batch_size) for _ in range(rounds)]
    produced_s = time.process_time()
    for first in first_seqs:
        if batch_size == 1:
            cluster.ack(range(first, first + 1))
        else:
            # Acknowledgments from many clients are not contiguous, so send the even and the odd
            # positions separately.
            cluster.ack(range(first, first + batch_size, 2))
            cluster.ack(range(first + 1, first + batch_size, 2))
    acked_s = time.process_time()
    count = rounds * batch_size
    return (produced_s - start_s) / count * 1e6, (acked_s - produced_s) / count * 1e6


def main() -> None:
    """Run the benchmark and print the medians."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--messages", type=int, default=20_000, help="Messages per measurement. Default: 20000."
    )
    parser.add_argument(
        "--rounds",
        type=int,
        default=5,
        help="Number of rounds. The output shows medians. Default: 5.",
    )
    args = parser.parse_args()
    variants: dict[str, Callable[[], QueueReplication | Raft]] = {
        "queue": QueueReplication,
        "raft": Raft,
    }
    print("CPU time of three nodes per message, in µs: produce / ack")
    for batch_size in (1, 32, 100):
        samples: dict[str, list[tuple[float, float]]] = {name: [] for name in variants}
        for _ in range(args.rounds):
            for name, factory in variants.items():
                samples[name].append(
                    measure_cpu_us(
                        factory(), batch_size, args.messages // (10 if batch_size == 1 else 1)
                    )
                )
        for name, pairs in samples.items():
            produce, ack = (statistics.median(p[i] for p in pairs) for i in (0, 1))
            print(f"batches of {batch_size:3}  {name:6} {produce:7.1f} / {ack:7.1f}")


if __name__ == "__main__":
    main()
