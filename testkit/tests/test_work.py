"""Tests for the check that work grows no faster than the data."""

import pytest

from testkit.sim.work import DATA_FACTOR, check_scaling, count_work, uncounted


def work_of(calls):
    with count_work() as work:
        for number in range(calls):
            abs(number)
    return work


def test_linear_work_passes_and_quadratic_work_fails():
    size = 50
    check_scaling(work_of(size), work_of(DATA_FACTOR * size))
    with pytest.raises(AssertionError, match="10 times the data took"):
        check_scaling(work_of(size**2), work_of((DATA_FACTOR * size) ** 2))


def test_uncounted_calls_do_not_change_the_result():
    def measure(hidden_count):
        with count_work() as work:
            with uncounted():
                for number in range(hidden_count):
                    abs(number)
            for number in range(100):
                abs(number)
        return work.calls

    assert measure(1000) == measure(0) >= 100
