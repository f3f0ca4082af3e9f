"""The LRU policy compared with a naive list-based model."""

from hypothesis import example, given, settings
from hypothesis import strategies as st

from cache_support.invariants import check_machine
from cache_support.manual_network import ManualNetwork
from mesi_cache.core.records import Delete, Incr, Operation, Write

KEYS = st.integers(0, 5)
CALLS = st.lists(st.tuples(st.sampled_from(["read", "write", "incr", "delete"]), KEYS), max_size=40)


# A `capacity_bytes` of 1 << 62 is effectively unlimited.
@given(capacity=st.integers(1, 4), capacity_bytes=st.sampled_from([1 << 62, 14, 7, 3]), calls=CALLS)
@example(capacity=4, capacity_bytes=3, calls=[("write", 0), ("write", 1), ("write", 0)])
@settings(max_examples=60, deadline=None)
def test_lru_matches_reference_model(
    capacity: int, capacity_bytes: int, calls: list[tuple[str, int]]
) -> None:
    net = ManualNetwork("a", "b", capacity=capacity, capacity_bytes=capacity_bytes)
    cache = net.machines["b"].cache
    model: list[int] = []  # Least recently used first.
    values: dict[int, bytes] = {}
    for step, (kind, key) in enumerate(calls):
        name = f"k{key}"
        operation: Operation | None = None
        match kind:
            case "write":
                values[key] = b"1" * (1 + step % 7)
                operation = Write(values[key])
            case "incr":
                operation = Incr(1)
                values[key] = b"%d" % (int(values.get(key, b"0")) + 1)
            case "delete":
                operation = Delete()
                values.pop(key, None)
        if operation is not None or cache.lookup(name, net.now_ms) is None:
            net.submit("b", name, operation)
            net.deliver_all()
        if key in model:
            model.remove(key)
        if key in values:
            model.append(key)
            del model[: max(0, len(model) - capacity)]
            while (
                len(model) > 1
                and sum(len(values[model_key]) for model_key in model) > capacity_bytes
            ):
                del model[0]
        assert list(cache.lines) == [f"k{model_key}" for model_key in model]
        for model_key in model:
            assert cache.lines[f"k{model_key}"].record.value == values[model_key]
        check_machine(net.machines["b"])
