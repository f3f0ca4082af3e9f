"""Tests of the witness's rules and of its stored record."""

import shutil
from pathlib import Path

import msgspec
import pytest

from secure_store.core.replication import witness
from secure_store.core.replication.effects import DurableState
from secure_store.core.replication.messages import Role
from secure_store.core.replication.witness import (
    LEASE_MS,
    Claim,
    Outcome,
    Renew,
    WitnessRecord,
    WitnessState,
)
from secure_store.witness.record_file import COPY_NAME, FILE_NAME, load_record, save_record

IN_STEP = WitnessRecord("w", "cluster", epoch=1, primary_id="a", revision=2, replica_id="b")
FIXTURE = Path(__file__).parents[2] / "fixtures" / "witness"


def renew(
    state: WitnessState, now_ms: int, revision: int = 2, replica: str = "b", witness_id: str = "w"
) -> Outcome:
    request = Renew(0, witness_id, "cluster", 1, "a", revision, replica, decided_seq=0)
    return witness.respond(state, request, now_ms).outcome


def claim(
    state: WitnessState, now_ms: int, node: str = "b", *, handed_over: bool = False
) -> Outcome:
    request = Claim(
        0, "w", "cluster", 1, node, 2, is_primary=node == "a", handed_over=handed_over, last_seq=0
    )
    return witness.respond(state, request, now_ms).outcome


def test_replica_is_elected_only_after_lease_expires() -> None:
    state = witness.start(IN_STEP, 0)
    assert renew(state, 5_000) is Outcome.LEASED
    assert claim(state, 5_000 + LEASE_MS - 1) is Outcome.REJECTED
    assert claim(state, 5_000 + LEASE_MS) is Outcome.ELECTED
    assert renew(state, 9_000) is Outcome.REJECTED
    assert claim(state, 9_000) is Outcome.ELECTED, "a lost verdict can be requested again"


def test_restarted_witness_honors_lease_that_it_may_have_granted() -> None:
    state = witness.start(IN_STEP, 7_000)
    assert claim(state, 7_000 + LEASE_MS - 1) is Outcome.REJECTED


def test_delayed_report_cannot_restore_withdrawn_replica() -> None:
    state = witness.start(IN_STEP, 0)
    assert renew(state, 0, revision=3, replica="") is Outcome.LEASED
    assert renew(state, 1) is Outcome.REJECTED
    assert claim(state, 9_000) is Outcome.REJECTED


@pytest.mark.parametrize(("first", "second"), [("a", "b"), ("b", "a")])
def test_epoch_is_started_for_only_one_node(first: str, second: str) -> None:
    state = witness.start(IN_STEP, 0)
    assert claim(state, 1, first, handed_over=True) is Outcome.ELECTED
    assert claim(state, 9_000, second, handed_over=True) is Outcome.REJECTED


def test_witness_with_new_id_elects_no_node() -> None:
    state = witness.start(WitnessRecord("new"), 0)
    assert claim(state, 9_000, "a") is Outcome.REJECTED
    renew(state, 0)
    assert state.record.replica_id == ""


def test_witness_serves_only_one_cluster() -> None:
    state = witness.start(IN_STEP, 0)
    verdict = witness.respond(state, Renew(0, "w", "other", 9, "x", 0, "", 0), 0)
    assert (verdict.outcome, state.record) == (Outcome.REJECTED, IN_STEP)


@pytest.mark.parametrize("name", [FILE_NAME, COPY_NAME])
def test_record_survives_damage_to_either_file(tmp_path: Path, name: str) -> None:
    assert load_record(tmp_path) == load_record(tmp_path)
    save_record(tmp_path, IN_STEP)
    older_content = (tmp_path / name).read_bytes()
    withdrawn = msgspec.structs.replace(IN_STEP, revision=IN_STEP.revision + 1, replica_id="")
    save_record(tmp_path, withdrawn)
    flipped = (tmp_path / name).read_bytes().replace(b'"epoch":', b'"epoch":7')
    for content in (older_content, flipped, b"", b'{"witness_id":"\xff"}'):
        (tmp_path / name).write_bytes(content)
        assert load_record(tmp_path) == withdrawn


def test_witness_without_intact_record_gets_new_id(tmp_path: Path) -> None:
    (tmp_path / FILE_NAME).write_bytes(b"{")
    assert load_record(tmp_path).cluster_id == ""
    assert (tmp_path / "damaged-1" / FILE_NAME).read_bytes() == b"{"


def test_first_format_of_record_opens(tmp_path: Path) -> None:
    shutil.copy(FIXTURE / FILE_NAME, tmp_path)
    assert load_record(tmp_path) == IN_STEP


def test_record_with_checksum_and_copy_opens(tmp_path: Path) -> None:
    shutil.copytree(FIXTURE / "checked", tmp_path, dirs_exist_ok=True)
    assert load_record(tmp_path) == IN_STEP


def test_first_format_of_node_state_with_witness_opens() -> None:
    state = msgspec.msgpack.decode((FIXTURE / "node_state.msgpack").read_bytes(), type=DurableState)
    assert (state.witness_id, state.witness_replica, state.witness_revision) == ("w", "b", 2)
    assert (state.failover_armed, state.witness_pending, state.first_copy_seq) == (True, True, 5)


def test_node_state_without_witness_keeps_released_fields() -> None:
    state = DurableState(Role.PRIMARY, "cluster", 1, in_step=True, peer_id="b")
    stored = msgspec.msgpack.decode(msgspec.msgpack.encode(state))
    assert stored.keys() == {"role", "cluster_id", "epoch", "in_step", "peer_id"}
