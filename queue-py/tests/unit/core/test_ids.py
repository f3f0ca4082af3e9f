"""Tests for message IDs and batch receipts: valid ones round-trip and all others are rejected."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from message_queue.core.ids import (
    format_batch_receipt,
    id_bytes,
    ids_of,
    message_id,
    pack_lsn,
    parse_batch_receipt,
    parse_id,
    parse_ids,
    unpack_lsn,
)


@settings(deadline=None)
@given(st.integers(0, 4095), st.integers(1, 2**53), st.integers(1, 2**40 - 1))
def test_id_round_trip(partition: int, epoch: int, seq: int) -> None:
    lsn = pack_lsn(epoch, seq)
    assert unpack_lsn(lsn) == (epoch, seq)
    assert parse_id(message_id(partition, lsn)) == (partition, lsn)


# The alphabet includes non-ASCII digits, which `int` accepts. Using all of Unicode would take four
# seconds.
@settings(deadline=None)
@given(st.text("0123456789abcdefgABF-_.+ \n\0\u0660\u00b2\uff11", max_size=80))
def test_only_canonical_ids_parse(text: str) -> None:
    parsed = parse_id(text)
    assert parsed is None or message_id(*parsed) == text


@settings(deadline=None)
@given(
    st.integers(0, 4095),
    st.integers(1, 2**53),
    st.sampled_from([1, 3, 200, 255, 256, 1020, 2**20, 2**39]),
    st.integers(1, 600),
    st.sets(st.integers(0, 599), max_size=3),
)
def test_bulk_functions_match_single_id_functions(
    partition: int, epoch: int, seq: int, count: int, corrupted: set[int]
) -> None:
    first = pack_lsn(epoch, seq)
    ids = ids_of(partition, first, count)
    assert ids == [id_bytes(partition, lsn) for lsn in range(first, first + count)]
    texts = [raw_id.decode() for raw_id in ids]
    for index in corrupted:
        texts[index % count] += "0"
    assert parse_ids(texts) == [parse_id(text) for text in texts]


@pytest.mark.parametrize("group_size", [1, 2, 8, 50])
def test_scattered_ids_build_no_tables(monkeypatch: pytest.MonkeyPatch, group_size: int) -> None:
    """Building a thousand tables would block the event loop for 150 ms."""
    monkeypatch.delattr("message_queue.core.ids._parse_table")
    parsed_ids = [
        (1, pack_lsn(1, 256 * (1 + n // group_size) + n % group_size)) for n in range(1000)
    ]
    assert parse_ids([message_id(*parsed) for parsed in parsed_ids]) == parsed_ids


@settings(deadline=None)
@given(
    st.integers(0, 4095),
    st.lists(
        st.tuples(
            st.tuples(st.integers(1, 2**53), st.integers(1, 2**39)),
            st.integers(1, 1000),
            st.integers(1, 2**53),
            st.integers(1, 99),
        ),
        min_size=1,
        max_size=4,
    ),
)
def test_batch_receipt_round_trips_and_detects_changes(
    partition: int, deliveries: list[tuple[tuple[int, int], int, int, int]]
) -> None:
    runs = [(pack_lsn(*lsn), count, epoch, attempt) for lsn, count, epoch, attempt in deliveries]
    text = format_batch_receipt(partition, runs)
    assert parse_batch_receipt(text) == (partition, runs)
    for index in range(len(text)):
        for character in "0f-.+_ x":
            changed = text[:index] + character + text[index + 1 :]
            assert changed == text or parse_batch_receipt(changed) is None
    assert parse_batch_receipt(text.upper()) in (None, (partition, runs))
    assert parse_batch_receipt(f"{text}.{format_batch_receipt(partition ^ 1, runs)}") is None


def test_id_detects_changed_character() -> None:
    text = message_id(0x3F, pack_lsn(0x1C2, 7))
    for index in range(len(text)):
        for character in "0123456789abcdef-+_ x":
            changed = text[:index] + character + text[index + 1 :]
            if changed != text:
                assert parse_id(changed) is None
