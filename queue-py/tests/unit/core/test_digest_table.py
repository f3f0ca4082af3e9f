"""Tests of the hash table behind the dedupe window."""

import random
import tracemalloc

from message_queue.core.delivery.dedupe import GROUP_BYTES, ID_BYTES, DedupeWindow, dedupe_key
from message_queue.core.delivery.digest_table import DIGEST_BYTES, DigestTable


def test_table_matches_a_dict_while_it_grows_and_owners_leave() -> None:
    rng = random.Random(1)
    digests = [rng.randbytes(DIGEST_BYTES) for _ in range(40_000)]
    owners: set[int] = set()
    table, model = DigestTable(owners), {}
    for owner in range(500):
        owners.add(owner)
        for value, digest in enumerate(rng.sample(digests, 100), -50):
            if table.find(digest) is None:
                table.add(digest, owner, value)
                model[digest] = owner, value
        owners.discard(owner - 300)
    for digest in digests:
        record = model.get(digest)
        assert table.find(digest) == (record if record and record[0] in owners else None)


def test_digest_does_not_match_across_fields() -> None:
    table = DigestTable({0})
    table.add(bytes(DIGEST_BYTES), 0, 0)
    table.add(b"x" * DIGEST_BYTES, 0, 0)
    assert table.find(bytes(DIGEST_BYTES)) == (0, 0)
    assert table.find(b"x" * 8 + bytes(8)) is None


def test_keys_differ_in_queue_and_origin() -> None:
    cases = [("a", "bc", False), ("ab", "c", False), ("a", "bc", True)]
    assert len({dedupe_key(*case) for case in cases}) == 3


def test_window_stays_near_its_memory_estimate_while_ids_expire() -> None:
    tracemalloc.start()
    try:
        window = DedupeWindow()
        for now_ms in range(2000):
            window.expire(now_ms)
            group = window.start_group("q", now_ms + 500)
            for offset in range(32):
                window.add(dedupe_key("q", f"{now_ms}-{offset}", False), group, offset)
        used_bytes = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert window.memory_bytes == 500 * (GROUP_BYTES + 32 * ID_BYTES)
    assert used_bytes < 1.25 * window.memory_bytes < 64 * 500 * 32
