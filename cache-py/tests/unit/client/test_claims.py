"""Tests of the stored form of a memoized call's claim."""

from pathlib import Path

import msgspec

from mesi_cache.client.memoize.claims import Claim, parse_claim

STORED = (Path(__file__).parents[2] / "fixtures" / "claim_with_reruns.json").read_bytes().strip()


def test_only_unexpired_reruns_count():
    claim = parse_claim(STORED, "7")
    assert msgspec.json.encode(claim) == STORED
    assert [claim.count_active_reruns(age_s) for age_s in (1, 2, 7)] == [2, 1, 0]
    assert claim.with_rerun(2.5) == Claim("7", "token", 0.0, 4, 1, {3: 4.0, 4: 5.0})


def test_claim_that_0_8_0_has_renewed_keeps_its_token():
    renewed = b'{"generation":"7","pending":"token","age_s":2.0,"reruns":3,"failures":1}'
    assert parse_claim(renewed, "7") == Claim("7", "token", 2.0, 3, 1)
