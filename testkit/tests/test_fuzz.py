"""Runs of the fuzz targets without atheris: on their seeds, and on the fuzzer's findings."""

from random import Random

import msgspec
import pytest

from testkit.fuzz import TARGETS, load_target, peers, websocket
from testkit.fuzz.harness import Case, Piece, run_case
from testkit.fuzz.mutator import mutate


@pytest.mark.parametrize("name", TARGETS)
def test_seeds_are_valid_traffic(name):
    target = load_target(name)
    seeds = list(target.seeds())
    assert [Case.decode(seed.encode()) for seed in seeds] == seeds
    counts = [run_case(target.check, seed) for seed in seeds]
    # The last seed of `peers` is a rejection, which opens no link.
    assert all(counts[:-1] if name == "peers" else counts)


@pytest.mark.parametrize("name", TARGETS)
def test_properties_hold_for_mutated_seeds(name):
    target, rng = load_target(name), Random(0)
    for seed in list(target.seeds()) * 5:
        run_case(target.check, mutate(seed, target.CODEC, rng, lambda data: data[:-1]))


def test_pings_from_client_that_does_not_read_do_not_grow_write_buffer():
    pieces = [*[Piece(0x89, b"p" * 125)] * 20, Piece(0x81, b"{}")]
    assert run_case(websocket.check, Case(pieces, is_stalled=True)) == 1


def initiator_seed():
    """Return the HTTP response, the handshake and the first batch that an initiator receives."""
    return next(seed for seed in peers.seeds() if seed.is_client).pieces[:3]


def test_link_delivers_nothing_after_malformed_frame_that_arrived_with_handshake():
    head, handshake, batch = initiator_seed()
    case = Case([head, handshake, batch, Piece(0, b"\xc1"), batch], is_client=True)
    assert run_case(peers.check, case) == len(msgspec.msgpack.decode(batch.payload))


def test_handshake_with_impossible_clock_age_is_rejected():
    head, handshake, batch = initiator_seed()
    fields = msgspec.msgpack.decode(handshake.payload)
    fields["clock"]["cluster"]["age_s"] = 2**64 - 1
    case = Case([head, Piece(0, msgspec.msgpack.encode(fields)), batch], is_client=True)
    assert run_case(peers.check, case) == 0
