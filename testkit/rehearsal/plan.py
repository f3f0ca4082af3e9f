"""The order of the steps, which depends only on the seed."""

from collections.abc import Iterator, Sequence
from random import Random
from typing import Final

from testkit.rehearsal.steps import (
    cache,
    clocks,
    credentials,
    drills,
    lock,
    lock_drills,
    mistakes,
    queue,
    queue_drills,
    store_credentials,
    store_drills,
    store_nodes,
)
from testkit.rehearsal.steps.faults import FAULTS_BY_KIND
from testkit.rehearsal.steps.step import Step
from testkit.rehearsal.steps.upgrades import UPGRADES

PROCEDURES: Final = [
    *lock.PROCEDURES,
    *queue.PROCEDURES,
    *cache.PROCEDURES,
    *store_nodes.PROCEDURES,
    *store_credentials.PROCEDURES,
    *credentials.PROCEDURES,
    *clocks.PROCEDURES,
    *mistakes.MISTAKES,
]
DRILLS: Final = [*drills.DRILLS, *lock_drills.DRILLS, *queue_drills.DRILLS, *store_drills.DRILLS]
FAULTS: Final = [fault for faults in FAULTS_BY_KIND.values() for fault in faults]
STEPS: Final = {str(step): step for step in (*PROCEDURES, *DRILLS, *FAULTS)}


def _shuffle_forever[T](items: Sequence[T], rng: Random) -> Iterator[T]:
    """Yield every item once in random order, and repeat that."""
    while True:
        yield from rng.sample(items, len(items))


def draw_upgrades(seed: int) -> list[Step]:
    """Return the upgrades, which come first because the manuals describe the current release."""
    return Random(seed).sample(UPGRADES, len(UPGRADES))


def draw_steps(seed: int) -> Iterator[Step]:
    """Yield procedures and drills forever, with a fault after every one or two of them."""
    rng = Random(seed)
    procedures = _shuffle_forever([*PROCEDURES, *DRILLS], rng)
    kinds = [_shuffle_forever(faults, rng) for faults in FAULTS_BY_KIND.values()]
    for faults in _shuffle_forever(kinds, rng):
        for _ in range(rng.randint(1, 2)):
            yield next(procedures)
        yield next(faults)
