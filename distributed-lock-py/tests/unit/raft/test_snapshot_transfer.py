"""Tests of the leader's choice of the snapshot that it sends."""

import pytest

from lock_manager.core.raft import AppendReply, InstallSnapshot, RaftCore
from lock_manager.core.raft.messages import SnapshotReply
from lock_support.single_core import make_leader, settle


def take_snapshot(core: RaftCore, data: bytes) -> int:
    """Commit an entry with node 2, compact the whole log, and return the snapshot's index."""
    core.propose([b"entry"])
    settle(core)
    index = core.last_index
    core.step(AppendReply(sender=2, to=1, term=1, success=True, match_index=index), 0)
    settle(core)
    core.snapshot_taken(index, data, 0)
    settle(core)
    return index


def sent_chunks(core: RaftCore) -> list[bytes]:
    messages = [message for effects in settle(core) for message in effects.messages]
    return [message.data for message in messages if isinstance(message, InstallSnapshot)]


@pytest.mark.parametrize(("next_offset", "expected"), [(8, b"3333"), (0, b"new")])
def test_transfer_switches_to_the_latest_snapshot_only_if_it_starts_over(
    next_offset: int, expected: bytes
) -> None:
    core = make_leader(snapshot_chunk_bytes=4)
    index = take_snapshot(core, b"111122223333")  # Node 3 now receives the first chunk.
    core.step(SnapshotReply(sender=3, to=1, term=1, index=index, next_offset=4), 0)
    assert sent_chunks(core) == [b"2222"]
    take_snapshot(core, b"new")
    core.step(SnapshotReply(sender=3, to=1, term=1, index=index, next_offset=next_offset), 0)
    assert sent_chunks(core) == [expected]


def test_chunk_is_repeated_only_after_a_probe_shows_its_loss() -> None:
    core = make_leader(snapshot_chunk_bytes=4, check_quorum=False)
    index = take_snapshot(core, b"111122223333")
    reply = SnapshotReply(sender=3, to=1, term=1, index=index, next_offset=4)
    start_ms = core.state.now_ms + 50
    core.tick(start_ms)
    assert sent_chunks(core) == [b""]
    core.step(reply, start_ms)
    assert sent_chunks(core) == [b"2222"]
    core.step(reply, start_ms + 300)  # That probe, after the longest supported round trip.
    assert not any(sent_chunks(core))
    for delay_ms in range(1000, 5000, 50):  # The link is slow.
        core.tick(start_ms + delay_ms)
        assert sent_chunks(core) == [b""]
    for expected in ([b"2222"], []):
        core.step(reply, start_ms + 4950)
        assert sent_chunks(core) == expected
