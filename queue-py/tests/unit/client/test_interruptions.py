"""Tests of which endings of a job count as a failed attempt, and of the delay that follows."""

import argparse
import asyncio
import signal
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from message_queue.client._interruptions import is_interruption
from message_queue.client._retries import backoff_ms


class Server:
    def __call__(self, signum: int, frame: object) -> None:
        sys.exit(1)


def exit_with(code: object, *_: object) -> None:
    raise SystemExit(code)


def restore_and_exit(signum: int, frame: object) -> None:
    signal.signal(signum, signal.SIG_DFL)
    exit_with(signum - 256)


def delete_arguments_and_exit(signum: int, frame: object) -> None:
    del signum, frame
    sys.exit(1)


def raise_error(*_: object) -> None:
    raise RuntimeError


def is_interrupted(job: Callable[[], object], handler: Any, signum: int = signal.SIGTERM) -> bool:
    previous_handler = signal.signal(signum, handler)
    try:
        with pytest.raises(SystemExit) as exc_info:
            job()
        return is_interruption(exc_info.value)
    finally:
        signal.signal(signum, previous_handler)


@pytest.mark.parametrize(
    "handler",
    [
        lambda *_: sys.exit(1),
        Server(),
        Server().__call__,
        partial(exit_with, "stopped"),
        restore_and_exit,
        delete_arguments_and_exit,
        raise_error,
        signal.default_int_handler,
    ],
)
def test_exit_after_a_stop_signal_is_an_interruption(handler: Any) -> None:
    def job() -> None:
        try:
            signal.raise_signal(signal.SIGTERM)
        except RuntimeError, KeyboardInterrupt:
            sys.exit(1)

    assert is_interrupted(job, handler)


@pytest.mark.parametrize("code", [1, 15, 130, 143, "text"])
def test_exit_of_the_job_is_a_failure(code: object) -> None:
    assert not is_interrupted(partial(exit_with, code), restore_and_exit)


@pytest.mark.parametrize("code", [None, 0])
def test_successful_exit_is_a_shutdown(code: object) -> None:
    assert is_interrupted(partial(exit_with, code), restore_and_exit)


def test_usage_error_is_a_failure() -> None:
    assert not is_interrupted(lambda: argparse.ArgumentParser().parse_args(["x"]), Server())


def test_exit_at_a_time_limit_is_a_failure() -> None:
    assert not is_interrupted(lambda: signal.raise_signal(signal.SIGABRT), Server(), signal.SIGABRT)


def test_ordinary_exception_after_a_stop_signal_is_a_failure() -> None:
    def job() -> None:
        try:
            signal.raise_signal(signal.SIGTERM)
        except SystemExit as error:
            raise OSError("cannot save the partial result") from error

    previous_handler = signal.signal(signal.SIGTERM, Server())
    try:
        with pytest.raises(OSError, match="partial result") as exc_info:
            job()
        assert not is_interruption(exc_info.value)
    finally:
        signal.signal(signal.SIGTERM, previous_handler)


def test_other_base_exceptions() -> None:
    assert is_interruption(asyncio.CancelledError())
    assert is_interruption(BaseExceptionGroup("", [KeyboardInterrupt()]))
    assert not is_interruption(BaseExceptionGroup("", [SystemExit(1)]))
    assert not is_interruption(BaseException("such as a panic in a Rust extension"))


def test_retry_delay_doubles_up_to_one_hour() -> None:
    assert [backoff_ms(0.5, attempt) for attempt in (1, 2, 3, 10**6)] == [
        500,
        1000,
        2000,
        3_600_000,
    ]
