"""Recording of the hash ring while nodes join and leave. See `testkit.visualize`.

A scenario with `"subject": "ring"` runs only the placement, so each change is instantaneous. Its
`config` has the number of `nodes`, their `virtual_nodes`, the `copies` of each partition, and the
names of the `queues` to show. It has these steps:

    add                   Add a node. As in a real cluster, it never gets a departed node's place.
    remove NODE           Remove the node with this name, such as "nodeB".
    virtual_nodes COUNT   Give each node this number of points on the ring.
    say TEXT              Show a caption.
"""

import itertools
import json
from typing import Any, Final

from msgspec.structs import replace

from message_queue.core.messages import Membership
from message_queue.core.placement import membership
from message_queue.core.placement.ring import PARTITIONS, HashRing, partition_of, stable_hash
from queue_support.scenarios.steps import node_name
from testkit.visualize import Box, Figure, Recording, Row, observer

LEGEND: Final = (
    f"A queue's name is hashed to one of {PARTITIONS} partitions, which are the dots. The node "
    "with the next point clockwise leads a partition, and the next distinct nodes also store it. "
    "A queue moves if its leader changes. Dashed boxes have just moved."
)
MAX_VIRTUAL_NODES: Final = 4096  # The limit of the flag --virtual_nodes.
HASH_RANGE: Final = 2**64


class Player:
    """An interpreter that records one frame for each change of the ring."""

    def __init__(self, scenario: dict[str, Any], recording: Recording) -> None:
        config = scenario["config"]
        self._queues: list[str] = config["queues"]
        self._recording = recording
        self._tones: dict[int, int] = {}  # The color of each member, by position.
        # The names of the nodes serve as their addresses.
        names = tuple(map(node_name, range(config["nodes"])))
        self.membership = membership.initial_ring(names, config["virtual_nodes"], config["copies"])
        # `_previous` is the ring before the latest change.
        self._ring = self._previous = self._build_ring()
        recording.legend = LEGEND
        self._record("the nodes form a ring")

    def play(self, step: list[Any]) -> None:
        """Play one step, or raise ValueError if it is invalid."""
        current = self.membership
        match step:
            case ["say", str(caption)]:
                self._recording.add_caption(caption, self._rows())
            case ["add"]:
                name = node_name(current.next_position)
                self._change(membership.admit(current, name), f"{name} joins the ring")
            case ["remove", str(name)]:
                self._change(membership.dismiss(current, name), f"{name} leaves the ring")
            case ["virtual_nodes", int(count)] if 1 <= count <= MAX_VIRTUAL_NODES:
                points = "1 point" if count == 1 else f"{count} points"
                self._change(replace(current, virtual_nodes=count), f"each node now has {points}")
            case _:
                raise ValueError(
                    "expected add, remove NODE, say TEXT, or virtual_nodes with a count from 1 to "
                    f"{MAX_VIRTUAL_NODES}"
                )

    def _change(self, result: Membership | membership.ChangeRejected, event: str) -> None:
        if isinstance(result, membership.ChangeRejected):
            reason = result.name.lower().replace("_", " ")
            raise ValueError(f"the ring rejects the change: {reason}")  # noqa: TRY004
        self.membership = membership.finish(result)
        self._previous, self._ring = self._ring, self._build_ring()
        self._explain_change()
        self._record(event)

    def _build_ring(self) -> HashRing:
        current = self.membership
        return HashRing(list(membership.nodes(current)), current.virtual_nodes, current.copies)

    def _find_leaders(self, partition: int) -> tuple[int, int]:
        """Return a partition's preferred leader before and after the latest change."""
        return self._previous.preference[partition][0], self._ring.preference[partition][0]

    def _has_moved(self, partition: int) -> bool:
        before, after = self._find_leaders(partition)
        return before != after

    @observer
    def _explain_change(self) -> None:
        note, old, new = self._recording.note, self._previous, self._ring
        moves: dict[tuple[int, int], list[str]] = {}
        for queue in self._queues:
            if self._has_moved(partition := partition_of(queue)):
                moves.setdefault(self._find_leaders(partition), []).append(queue)
        queue_count = sum(map(len, moves.values()))
        partition_count = sum(map(self._has_moved, range(PARTITIONS)))
        note(
            f"Moved to another leader: {queue_count} of {len(self._queues)} queues, and "
            f"{partition_count} of {PARTITIONS} partitions."
        )
        if old.members == new.members:
            note("A real cluster chooses the number of virtual nodes once, when it is founded.")
            return
        if moves:
            note(
                " ".join(
                    f"From {node_name(before)} to {node_name(after)}: {', '.join(queues)}."
                    for (before, after), queues in sorted(moves.items())
                )
            )
        modulo_count = sum(
            old.members[partition % len(old.members)] != new.members[partition % len(new.members)]
            for partition in range(PARTITIONS)
        )
        note(f'With "partition mod number of nodes", {modulo_count} partitions would move.')

    @observer
    def _record(self, event: str) -> None:
        # A node that has just left keeps its color for this frame.
        nodes = sorted({*self._previous.members, *self._ring.members})
        self._tones = {node: tone for node, tone in self._tones.items() if node in nodes}
        for node in nodes:
            free_tones = (tone for tone in itertools.count(1) if tone not in self._tones.values())
            self._tones.setdefault(node, next(free_tones))
        self._recording.figure = self._describe_ring()
        self._recording.frame(event, self._rows())

    def _describe_ring(self) -> Figure:
        """Return the data for ring.js. A place on the ring is a fraction of a full turn."""
        return {
            "kind": "ring",
            "tones": {node_name(node): tone for node, tone in self._tones.items()},
            "points": [
                (round(point / HASH_RANGE, 5), node_name(node))
                for point, node in self._ring._points
            ],
            "partitions": [
                {
                    "place": round(stable_hash(f"partition/{partition}") / HASH_RANGE, 5),
                    "replicas": [node_name(node) for node in replicas],
                    "previous_leader": node_name(self._find_leaders(partition)[0]),
                }
                for partition, replicas in enumerate(self._ring.preference)
            ],
            "queues": [(queue, partition_of(queue)) for queue in self._queues],
        }

    @observer
    def _rows(self) -> dict[str, Row]:
        preference = self._ring.preference
        return {
            node_name(node): {
                "state": (Box("member" if node in self._ring.members else "left", tone),),
                "leads the queues": tuple(
                    Box(queue, tone, solid=not self._has_moved(partition_of(queue)))
                    for queue in self._queues
                    if preference[partition_of(queue)][0] == node
                ),
                "partitions": (
                    f"leads {sum(replicas[0] == node for replicas in preference)}, "
                    f"stores {sum(node in replicas for replicas in preference)}"
                ),
            }
            for node, tone in self._tones.items()
        }


def record(scenario: dict[str, Any], recording: Recording) -> str | None:
    """Run a scenario into `recording`, and return the reason if it failed."""
    player = Player(scenario, recording)
    for number, step in enumerate(scenario["steps"], 1):
        try:
            player.play(step)
        except ValueError as error:
            return f"at step {number} {json.dumps(step)}: {error}"
    return None
