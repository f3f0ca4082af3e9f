"""Recording of clients that share locks, with their wait-for graph. See `testkit.visualize`.

A scenario with `"subject": "deadlock"` runs on one lock state machine, without Raft. Its `config`
lists the `clients` and the `locks`. Time stands still, so no lease or wait expires. The invariants
are checked after each of these steps:

    acquire CLIENT LOCK MODE   Request a lock in the mode "shared" or "exclusive", and wait for it.
    release CLIENT LOCK        Release a lock.
    cancel CLIENT              Cancel the client's waiting request.
    say TEXT                   Show a caption.
"""

import copy
import json
from typing import Any, Final

from lock_manager.api.listing import encode_wait_graph
from lock_manager.core.locks import commands, views
from lock_manager.core.locks.commands import (
    Acquire,
    Cancel,
    Command,
    LockRequest,
    LockType,
    Release,
)
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.replies import Deadlock
from lock_manager.core.locks.state import Waiter
from lock_manager.node import explain
from lock_support.machine_driver import MachineDriver
from testkit.visualize import Box, Figure, Recording, Row, observer

LEGEND: Final = (
    "An arrow leads from a waiting client to a client that blocks it, by holding the lock or by "
    "being ahead in its queue. A solid box is a hold, and a dashed box is a waiting request."
)
MODE_TONES: Final = {"shared": 1, "exclusive": 2}
RUNNING, WAITING = Box("running", 3), Box("waiting", 0, solid=False)
WAIT_MS: Final = 1  # Any positive value makes a request wait, because time stands still.

for function in (commands.encode_batch, commands.decode_batch):
    observer(function)


class Player:
    """An interpreter that records one frame for each request."""

    def __init__(self, scenario: dict[str, Any], recording: Recording) -> None:
        self.clients: list[str] = scenario["config"]["clients"]
        self.locks: list[str] = scenario["config"]["locks"]
        self._driver = MachineDriver()
        self._recording = recording
        recording.legend = LEGEND
        recording.figure = self._describe_graph(self._driver.machine)
        recording.frame("all locks are free", self._rows())

    def play(self, step: list[Any]) -> None:
        """Play one step, or raise ValueError if it is invalid."""
        match step:
            case ["say", str(caption)]:
                self._recording.add_caption(caption, self._rows())
            case ["acquire", client, lock, "shared" | "exclusive" as mode]:
                self._require_idle(client, lock)
                command = Acquire(client, (LockRequest(lock, LockType(mode)),), WAIT_MS)
                self._apply(command, f"{client} requests {lock} ({mode})")
            case ["release", client, lock]:
                self._require_idle(client, lock)
                self._apply(Release(client, lock), f"{client} releases {lock}")
            case ["cancel", client] if waiter := self.find_waiter(client):
                lock = waiter.lock_requests[0].lock_name
                self._recording.note(f"{lock}: {client} leaves the queue")
                self._apply(Cancel(waiter.waiter_id), f"{client} stops waiting for {lock}")
            case ["cancel", client]:
                raise ValueError(f"{client!r} has no waiting request")
            case _:
                raise ValueError("expected acquire, release, cancel or say, with its arguments")

    @observer
    def _require_idle(self, client: str, lock: str) -> None:
        if client not in self.clients or lock not in self.locks:
            raise ValueError(f"the clients are {self.clients}, and the locks are {self.locks}")
        if self.find_waiter(client):
            raise ValueError(f"{client} is waiting, so its only possible step is cancel")

    def find_waiter(self, client: str) -> Waiter | None:
        """Return the client's waiting request, if it has one."""
        waiters = self._driver.machine.table.waiters.values()
        return next((waiter for waiter in waiters if waiter.client_id == client), None)

    def find_held_mode(self, client: str, lock: str) -> str | None:
        """Return the mode in which the client holds the lock, if it does."""
        holders = views.lock_view(self._driver.machine, lock, 0).holders
        return next((str(item.lock_type) for item in holders if item.client_id == client), None)

    def _apply(self, command: Command, event: str) -> None:
        self._driver.apply(command)
        self._record(command, event)

    @observer
    def _record(self, command: Command, event: str) -> None:
        recording, outcomes = self._recording, self._driver.outcomes
        (reply,) = outcomes.replies
        lines = [explain.describe_reply(command, reply)]
        lines += [explain.describe_reply(None, item.reply) for item in outcomes.resolutions]
        for line in filter(None, lines):
            recording.note(line)
        if isinstance(reply, Deadlock) and isinstance(command, Acquire):
            recording.note(
                f"The request is rejected. {command.client_id} keeps its locks, and the other "
                "clients of the cycle keep waiting."
            )
            recording.figure = self._describe_rejection(command, reply)
        else:
            recording.figure = self._describe_graph(self._driver.machine)
        recording.frame(event, self._rows())

    def _describe_rejection(self, command: Acquire, reply: Deadlock) -> Figure:
        """Return the graph that the machine has judged, which includes the rejected request."""
        machine = copy.deepcopy(self._driver.machine)
        machine.table.enqueue(
            Waiter(machine.next_ticket, command.client_id, command.lock_requests, 0, 0, {})
        )
        return self._describe_graph(machine, reply.cycle)

    def _describe_graph(self, machine: LockMachine, cycle: tuple[str, ...] = ()) -> Figure:
        """Return the data for wait_graph.js. The first client of `cycle` is the rejected one."""
        max_edges = 2 * len(self.clients) ** 2  # A client can block by a hold and by an upgrade.
        edges = json.loads(b"".join(encode_wait_graph(machine, max_edges)))["edges"]
        return {
            "kind": "wait-for",
            "edges": list({(edge["waiter"], edge["blocker"]): edge for edge in edges}.values()),
            "cycle": cycle,
            "locks": [views.lock_view(machine, lock, 0) for lock in self.locks],
            "tones": MODE_TONES,
        }

    @observer
    def _rows(self) -> dict[str, Row]:
        return {
            client: {
                "state": (WAITING if self.find_waiter(client) else RUNNING,),
                **{lock: self._describe_cell(client, lock) for lock in self.locks},
            }
            for client in self.clients
        }

    def _describe_cell(self, client: str, lock: str) -> tuple[Box, ...]:
        view = views.lock_view(self._driver.machine, lock, 0)
        return tuple(
            Box(f"{verb} {item.lock_type}", MODE_TONES[item.lock_type], solid=verb == "holds")
            for verb, items in (("holds", view.holders), ("wants", view.waiters))
            for item in items
            if item.client_id == client
        )


def record(scenario: dict[str, Any], recording: Recording) -> str | None:
    """Run a scenario into `recording`, and return the reason if it failed."""
    player = Player(scenario, recording)
    for number, step in enumerate(scenario["steps"], 1):
        try:
            player.play(step)
        except (ValueError, AssertionError) as error:
            return f"at step {number} {json.dumps(step)}: {error}"
    return None
