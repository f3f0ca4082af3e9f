"""Tests for the recorded extent of the log, and for its stored formats.

`fixtures/format_log_extent.tar.xz` is the data directory of a fourth node that joined a cluster. It
holds 40 messages in three segments. `format_segment_crcs.tar.xz` holds as many messages of a single
node, and also records the CRC of each segment. `format_salvaged_log.tar.xz` is the directory of a
single node that has salvaged 92 of its 100 messages.
"""

import os
import shutil
from pathlib import Path

import pytest

from message_queue.storage.data_dir import Identity
from message_queue.storage.integrity.salvage import read_loss
from message_queue.storage.ring_file import read_ring
from message_queue.storage.segments import segment_path
from message_queue.vendor.nodekit.system.data_dir import stored_identity
from queue_support.queue_store import recover

FIXTURE = Path(__file__).parents[2] / "fixtures" / "format_log_extent.tar.xz"


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    shutil.unpack_archive(FIXTURE, tmp_path)
    return tmp_path / "data0"


def test_stored_directory_opens_whole(directory: Path) -> None:
    recovered = recover(directory / "log")
    assert (recovered.index.count(), recovered.damaged, recovered.withdrawn) == (40, {}, [])
    assert read_ring(directory).version == 3
    assert stored_identity(directory, Identity).position == 3


def test_salvaged_directory_opens_with_its_loss(tmp_path: Path) -> None:
    shutil.unpack_archive(FIXTURE.with_name("format_salvaged_log.tar.xz"), tmp_path)
    recovered = recover(tmp_path / "data0" / "log")
    assert (recovered.index.count(), recovered.withdrawn) == (92, [])
    assert all(state.is_complete for state in recovered.states.values())
    assert "segment-00000001.log" in read_loss(tmp_path / "data0")


@pytest.mark.parametrize("segment", [1, 2, 3])
def test_missing_segment_is_damage(directory: Path, segment: int) -> None:
    segment_path(directory / "log", segment).unlink()
    recovered = recover(directory / "log")
    assert list(recovered.damaged) == [segment]
    assert recovered.withdrawn


def test_only_bytes_beyond_the_extent_count_as_a_torn_write(directory: Path) -> None:
    path = segment_path(directory / "log", 3)
    content = path.read_bytes()
    path.write_bytes(content + b"torn")
    recovered = recover(directory / "log")
    assert (recovered.cut_bytes, recovered.withdrawn) == (4, [])
    os.truncate(path, len(content) - 1)
    recovered = recover(directory / "log")
    assert (recovered.cut_bytes, list(recovered.damaged)) == (0, [3])
    assert path.read_bytes() == content[:-1], "recovery must not destroy the rest of the record"


@pytest.mark.parametrize(("source", "target"), [(2, 1), (2, 3), (2, 2)])
def test_content_of_another_segment_is_damage(tmp_path: Path, source: int, target: int) -> None:
    shutil.unpack_archive(FIXTURE.with_name("format_segment_crcs.tar.xz"), tmp_path)
    log_directory = tmp_path / "data0" / "log"
    content = segment_path(log_directory, source).read_bytes()
    segment_path(log_directory, target).write_bytes(content)
    recovered = recover(log_directory)
    if source == target:
        assert (recovered.index.count(), recovered.damaged, recovered.withdrawn) == (40, {}, [])
    else:
        assert list(recovered.damaged) == [target]
        assert recovered.withdrawn
