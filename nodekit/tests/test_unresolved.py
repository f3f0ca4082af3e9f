"""Tests of the table of writes that may still reach a node."""

from nodekit.client import unresolved
from nodekit.client.unresolved import UnresolvedWrites


def test_writes_are_found_by_any_of_their_keys(monkeypatch):
    monkeypatch.setattr(unresolved, "BUCKET_COUNT", 1)
    table = UnresolvedWrites[int]()
    for write, keys in enumerate(["ab", "b", "c"]):
        table.add(write, keys)
    assert [table.find(keys) for keys in ("a", "ab", "d")] == [[0], [0, 1], []]
    assert [table.discard(0), table.discard(0)] == [{"a", "b"}, set()]
    assert table.find("abc") == [1, 2]


def test_full_table_gives_each_caller_another_write_to_resolve(monkeypatch):
    monkeypatch.setattr(unresolved, "MAX_UNRESOLVED_WRITES", 3)
    table = UnresolvedWrites[str]()
    for key in "abc":
        table.add(key, key)
    assert [table.find("z") for _ in range(3)] == [["a"], ["b"], ["c"]]
    table.discard("a")
    assert table.find("z") == []
