"""The division of requests, log entries and write-backs into batches of limited size."""

import math
from collections.abc import Callable, Iterable, Iterator


def split_by_size[T](
    items: Iterable[T], size_of: Callable[[T], int], max_bytes: int, max_count: float = math.inf
) -> Iterator[list[T]]:
    """Group `items` in order. An item that exceeds `max_bytes` forms a batch of its own."""
    batch: list[T] = []
    batch_bytes = 0
    for item in items:
        size = size_of(item)
        if batch and (len(batch) >= max_count or batch_bytes + size > max_bytes):
            yield batch
            batch, batch_bytes = [], 0
        batch.append(item)
        batch_bytes += size
    if batch:
        yield batch
