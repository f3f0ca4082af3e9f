"""Mutations that keep a payload well-formed.

Coverage cannot guide the fuzzer through msgspec, which is written in C. Few of libFuzzer's own
mutations would therefore reach the code that uses the decoded values.
"""

from collections.abc import Callable
from dataclasses import replace
from random import Random
from types import ModuleType

import msgspec

from testkit.fuzz.harness import Case, Piece

_LIMITS = (0, 1, 1000, 2**31, 2**53, 2**63, 2**64 - 1)
_VALUES: tuple[object, ...] = (
    *(number for limit in _LIMITS for number in (limit, limit - 1, -min(limit, 2**63))),
    *(None, True, False, 0.5, 1e308, "", "\0", "é" * 200, b"", [], {}, [[]], {"": None}),
)
_SUFFIXES = ("\0", "é", "€", "\U0001f600", "\r\n", '"', "{}", "%s", "x" * 300)
type ByteMutator = Callable[[bytes], bytes]


def mutate(case: Case, codec: ModuleType, rng: Random, mutate_bytes: ByteMutator) -> Case:
    """Repeat one piece of a case, or change one value in its payload."""
    pieces = list(case.pieces) or [Piece(0, b"")]
    index = rng.randrange(len(pieces))
    kind, payload = pieces[index]
    if rng.random() < 0.1:
        pieces.insert(rng.randint(0, len(pieces)), pieces[index])
    else:
        try:
            payload = codec.encode(_mutate_value(codec.decode(payload), rng, mutate_bytes))
        except msgspec.MsgspecError, ValueError, TypeError, OverflowError, RecursionError:
            payload = mutate_bytes(payload)  # The payload was not well-formed.
        pieces[index] = Piece(kind, payload)
    return replace(case, pieces=pieces, split_seed=rng.getrandbits(16))


def _mutate_value(value: object, rng: Random, mutate_bytes: ByteMutator) -> object:
    if rng.random() < 0.1:
        return rng.choice(_VALUES)
    match value:
        case dict() if value:
            key = rng.choice(list(value))
            if rng.random() < 0.1:
                return {name: item for name, item in value.items() if name != key}
            return value | {key: _mutate_value(value[key], rng, mutate_bytes)}
        case list() if value:
            index = rng.randrange(len(value))
            item = _mutate_value(value[index], rng, mutate_bytes)
            copies = rng.choice((0, 2, 10)) if rng.random() < 0.1 else 1
            return [*value[:index], *[item] * copies, *value[index + 1 :]]
        case bytes():
            return mutate_bytes(value)
        case str() if rng.random() < 0.5:
            return value + rng.choice(_SUFFIXES)
        case str():
            return mutate_bytes(value.encode()).decode(errors="replace")
        case _:
            return rng.choice(_VALUES)
