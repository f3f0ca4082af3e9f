"""The simulated witness, and the packets that it exchanges with the nodes.

These packets may be lost, duplicated and reordered. That is harsher than the real connections,
which reorder requests only when a node reconnects.
"""

from dataclasses import dataclass

from secure_store.core.replication import witness
from secure_store.core.replication.witness import Verdict, WitnessRecord, WitnessRequest
from testkit.sim import Disk, Host

WITNESS = "W"


@dataclass(frozen=True, slots=True)
class WitnessPacket:
    """A request or a verdict. `incarnation` identifies the requesting node's run."""

    incarnation: int
    message: WitnessRequest | Verdict


class SimWitness:
    """A witness that withholds its verdicts until its record is durable."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self.withheld: list[tuple[str, WitnessPacket]] = []
        self.sync_count = 0
        self.is_syncing = False

    def start(self, disk: Disk) -> None:
        self.disk = disk
        record = disk.get("record", None) or WitnessRecord(f"{self.host.rng.getrandbits(40):x}")
        self.state = witness.start(record, self.host.now_ms())
        self.save()

    def save(self) -> None:
        self.disk.put("record", self.state.record)
        self.sync_count += 1
        self.is_syncing = True
        self.disk.sync(self.sync_count)

    def on_message(self, source: str, packet: WitnessPacket) -> None:
        assert not isinstance(packet.message, Verdict)
        previous = self.state.record
        verdict = witness.respond(self.state, packet.message, self.host.now_ms())
        if verdict.record != previous:
            self.save()
        if verdict.reason:
            self.host.cover(f"witness: {verdict.reason}")
        self.withheld.append((source, WitnessPacket(packet.incarnation, verdict)))
        self.flush()

    def on_sync_done(self, token: int) -> None:
        self.is_syncing = token != self.sync_count
        self.flush()

    def flush(self) -> None:
        while self.withheld and not self.is_syncing:
            self.host.send(*self.withheld.pop(0))

    def on_timer(self, name: str) -> None:
        raise AssertionError("the witness sets no timers")
