"""S3-FIFO compared with a naive reference model, and with LRU on a Zipf trace."""

import random
from itertools import accumulate

from hypothesis import given, settings
from hypothesis import strategies as st

from cache_support.invariants import check_machine
from cache_support.manual_network import ManualNetwork
from mesi_cache.core.cache.line import Line, Session
from mesi_cache.core.cache.slots import S3Fifo, create_slots
from mesi_cache.core.records import Delete, Write
from mesi_cache.core.settings import Policy


class ReferenceS3Fifo:
    """A direct, list-based transcription of Algorithm 1 in the S3-FIFO paper.

    New keys enter the `small` queue, and keys that are used repeatedly move to `main`. `ghost`
    remembers recently evicted keys, which enter `main` directly when they return.
    """

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.small_capacity = max(1, capacity // 10)
        self.small: list[str] = []
        self.main: list[str] = []
        self.ghost: list[str] = []
        self.uses: dict[str, int] = {}

    def cached_keys(self) -> list[str]:
        return self.small + self.main

    def use(self, key: str) -> None:
        if key in self.uses:
            self.uses[key] = min(3, self.uses[key] + 1)
            return
        while len(self.cached_keys()) >= self.capacity:
            self._evict_one()
        self.uses[key] = 0
        (self.main if key in self.ghost else self.small).append(key)
        self.ghost = [ghost_key for ghost_key in self.ghost if ghost_key != key]

    def invalidate(self, key: str) -> None:
        """Remove `key` as another node's write would."""
        if key in self.main:
            self.main.remove(key)
            self._add_ghost(key)
        elif key in self.small:
            self.small.remove(key)
        self.uses.pop(key, None)

    def _evict_one(self) -> None:
        while True:
            if len(self.small) >= self.small_capacity or not self.main:
                key = self.small.pop(0)
                if self.uses[key] <= 1:
                    del self.uses[key]
                    self._add_ghost(key)
                    return
                self.uses[key] = 0
                self.main.append(key)
            else:
                key = self.main.pop(0)
                if self.uses[key] == 0:
                    del self.uses[key]
                    return
                self.uses[key] -= 1
                self.main.append(key)

    def _add_ghost(self, key: str) -> None:
        self.ghost.append(key)
        self.ghost = self.ghost[-max(1, self.capacity - self.small_capacity) :]


@given(
    capacity=st.sampled_from([1, 2, 3, 4, 5, 21]),
    seed=st.integers(0, 1 << 32),
    key_count=st.integers(2, 30),
)
@settings(max_examples=150, deadline=None)
def test_s3fifo_matches_reference_model(capacity: int, seed: int, key_count: int) -> None:
    rng = random.Random(seed)
    kinds = rng.choices(("use", "invalidate"), (9, 1), k=150)
    events = [(kind, rng.randrange(key_count)) for kind in kinds]
    slots, model, session = S3Fifo(capacity), ReferenceS3Fifo(capacity), Session(1)
    for kind, key_index in events:
        key = f"k{key_index}"
        if kind == "invalidate":
            model.invalidate(key)
            if key in slots:
                slots.remove(slots[key])
        else:
            model.use(key)
            if key in slots:
                slots.touch(key)
            else:
                while len(slots) >= capacity:
                    slots.remove(slots.victim())
                slots.add(Line(key, "home", session))
        assert [line.key for line in slots.in_order()] == model.cached_keys()
        assert list(slots.ghost) == model.ghost
        assert len(slots) <= capacity
        assert len(slots) == len(slots.small) + len(slots.main)
        assert not slots.ghost.keys() & slots.keys()


@given(capacity=st.integers(1, 12), keys=st.lists(st.integers(0, 15), max_size=60))
@settings(max_examples=25, deadline=None)
def test_cache_with_s3fifo_matches_reference_model(capacity: int, keys: list[int]) -> None:
    net = ManualNetwork("a", "b", capacity=capacity, policy="s3fifo")
    cache, model = net.machines["b"].cache, ReferenceS3Fifo(capacity)
    for step, key_index in enumerate(keys):
        key = f"k{key_index}"
        if step % 7 == 6:
            # Occasionally write the key on the other node, which invalidates b's copy.
            net.submit("a", key, Delete() if step % 2 else Write(b"0"))
            net.deliver_all()
            model.invalidate(key)
        if cache.lookup(key, net.now_ms) is None:
            net.submit("b", key, Write(b"%d" % step))
            net.deliver_all()
        model.use(key)
        assert [line.key for line in cache.lines.in_order()] == model.cached_keys()
        check_machine(net.machines["b"])


def test_ghost_hit_enters_main_queue() -> None:
    slots, session = S3Fifo(4), Session(1)
    for key in "abcdea":
        while len(slots) >= 4:
            slots.remove(slots.victim())
        slots.add(Line(key, "home", session))
    assert list(slots.main) == ["a"]
    assert "a" not in slots.ghost


def hit_ratio(policy: Policy, capacity: int, trace: list[int]) -> float:
    """Replay `trace` against an empty cache, and return the fraction of hits."""
    slots, session, hits = create_slots(policy, capacity), Session(1), 0
    for key_index in trace:
        key = f"k{key_index}"
        if key in slots:
            slots.touch(key)
            hits += 1
            continue
        while len(slots) >= capacity:
            slots.remove(slots.victim())
        slots.add(Line(key, "home", session))
    return hits / len(trace)


def test_s3fifo_beats_lru_on_zipf_trace() -> None:
    key_count, capacity = 5_000, 500
    weights = list(accumulate(1 / rank for rank in range(1, key_count + 1)))
    trace = random.Random(7).choices(range(key_count), cum_weights=weights, k=40_000)
    lru, s3fifo = (hit_ratio(policy, capacity, trace) for policy in ("lru", "s3fifo"))
    assert s3fifo > lru + 0.03, (s3fifo, lru)


def test_scan_does_not_flush_main_queue() -> None:
    slots, session = S3Fifo(100), Session(1)
    for key in [f"hot{n}" for n in range(50)] * 3 + [f"scan{n}" for n in range(10_000)]:
        if key in slots:
            slots.touch(key)
            continue
        while len(slots) >= 100:
            slots.remove(slots.victim())
        slots.add(Line(key, "home", session))
    assert sum(f"hot{n}" in slots for n in range(50)) == 50
