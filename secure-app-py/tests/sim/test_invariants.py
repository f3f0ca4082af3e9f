"""Tests that a violated invariant stops a real node or witness, wherever the violation occurs."""

from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from secure_store.core.replication import machine, witness
from secure_store.core.replication.effects import AppendLog, Decided, Effects, Received
from secure_store.core.replication.pair import PairState
from store_support.simulated_host import Host
from store_support.simulated_pair import SimulatedPair, simulated

pytestmark = pytest.mark.sim

HALT = "halted: Invariant violated: "


def lower_epoch(state: PairState, _: Effects) -> None:
    state.desired = replace(state.desired, epoch=0)


def lower_decided_position(state: PairState, _: Effects) -> None:
    state.visible_seq = 0


def lower_durable_position(state: PairState, _: Effects) -> None:
    state.durable_seq = 0


def show_early(state: PairState, _: Effects) -> None:
    state.visible_seq = state.durable_seq + 1


def acknowledge_early(state: PairState, effects: Effects) -> None:
    effects.done.append(Decided(1, state.visible_seq + 1, False))


def append_twice(_: PairState, effects: Effects) -> None:
    effects.persist += [op for op in effects.persist if isinstance(op, AppendLog)]


async def expect_halt(pair: SimulatedPair, host: Host, rule: str) -> None:
    await pair.until(lambda: host.process is None, 1)
    assert host.exit_codes == [1]
    assert host.has_logged(f"CRITICAL {HALT}{rule}")
    host.exit_codes.clear()


@pytest.mark.parametrize(
    ("name", "corrupt", "rule"),
    [
        ("a", show_early, "the positions are out of order"),
        ("b", append_twice, "1 records from 2 to 2 are appended after record 2"),
        *(
            pytest.param(*case, marks=pytest.mark.full)
            for case in (
                ("a", acknowledge_early, "record 2 is acknowledged, but only record 1 is decided"),
                ("b", lower_epoch, "the epoch fell from 1 to 0"),
                ("b", lower_decided_position, "the decided position fell from 1 to 0"),
                ("a", lower_durable_position, "the durable position fell from 1 to 0"),
            )
        ),
    ],
)
@simulated(replication="available")
async def test_node_halts_before_it_acts_on_a_broken_step(
    pair: SimulatedPair, name: str, corrupt: Callable[[PairState, Effects], None], rule: str
) -> None:
    """The primary breaks while it handles a client's write, and the replica a peer's message."""
    node, step = getattr(pair, name), machine.step
    pair.expected_errors.append(HALT)

    def step_wrongly(state: PairState, event: Any) -> Effects:
        effects = step(state, event)
        if state.node_id == name and any(isinstance(op, AppendLog) for op in effects.persist):
            assert isinstance(event, Received) is (node is pair.b)
            corrupt(state, effects)
        return effects

    with mock.patch.object(machine, "step", step_wrongly):
        reply = await pair.set(pair.a, "k", 1)
        await expect_halt(pair, node, rule)
    if node is pair.a:
        assert (reply.status, reply.json["definite"]) == (503, False)
        assert not (await pair.status(pair.b))["sealed"], "a halted primary must not hand over"
    else:
        assert (reply.status, reply.is_degraded) == (200, True)
    await pair.start()
    assert (await pair.get(node, "/get?key=k")).status == (404 if node is pair.a else 200)


@pytest.mark.full
@pytest.mark.parametrize(
    ("change", "rule"),
    [
        ({"epoch": 0}, "the witness's epoch and revision fell"),
        ({"primary_id": "b"}, "the primary of epoch 1 changed from 'a' to 'b'"),
    ],
)
@simulated(has_witness=True)
async def test_witness_halts_before_it_stores_a_broken_record(
    pair: SimulatedPair, change: dict[str, object], rule: str
) -> None:
    respond, stored = witness.respond, (pair.witness.directory / "witness.json").read_bytes()
    pair.expected_errors.append(HALT)

    def respond_wrongly(*arguments: Any) -> witness.Verdict:
        verdict = respond(*arguments)
        return replace(verdict, record=replace(verdict.record, **change))

    with mock.patch.object(witness, "respond", respond_wrongly):
        await expect_halt(pair, pair.witness, rule)
    assert (pair.witness.directory / "witness.json").read_bytes() == stored
