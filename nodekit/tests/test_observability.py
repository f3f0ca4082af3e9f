"""Tests of the log messages and the metrics that all services share."""

import asyncio
import datetime
import inspect
import logging
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ed25519
from prometheus_client.parser import text_string_to_metric_families

from nodekit.config import reloading
from nodekit.config.settings import TlsFiles
from nodekit.config.tls import TlsContexts
from nodekit.formats.certificates import read_validities
from nodekit.http.application import run_handler
from nodekit.http.errors import ApiError
from nodekit.http.request import Request
from nodekit.observability import request_log
from nodekit.observability.common_metrics import CommonMetrics
from nodekit.observability.health_log import HealthLog
from nodekit.observability.metrics import Latency, format_histograms
from testkit.sim.virtual_loop import VirtualLoop, run_virtually

type Phase = tuple[
    float, str | None, list[str]
]  # A duration in seconds, the reason and the warnings.
HEALTHY: Phase = (2.1, None, [])
KEY = ed25519.Ed25519PrivateKey.generate()


def parse_samples(text: bytes) -> dict[tuple[str, ...], float]:
    return {
        (sample.name, *sorted(sample.labels.values())): sample.value
        for family in text_string_to_metric_families(text.decode())
        for sample in family.samples
    }


@pytest.mark.parametrize(
    ("phases", "events"),
    [
        pytest.param([(8, "a", ["b"]), HEALTHY], "ready", id="slow start"),
        pytest.param([(11, "a", [])], "not_ready", id="failed start"),
        pytest.param([HEALTHY, (0.8, "a", ["b"]), HEALTHY], "ready", id="election"),
        pytest.param([HEALTHY, (30, "a", []), HEALTHY], "ready not_ready ready", id="outage"),
        pytest.param([HEALTHY, (70, "a", [])], "ready not_ready not_ready", id="reminder"),
        pytest.param([HEALTHY, (9, "1 ms", []), (9, "2 ms", [])], "ready not_ready", id="count"),
        pytest.param(
            [HEALTHY, (9, "node1", []), (9, "node2", [])], "ready not_ready not_ready", id="reason"
        ),
        pytest.param(
            [HEALTHY, (9, None, ["1 s"]), (9, None, ["2.5 s"]), (9, "a", []), HEALTHY],
            "ready health_warning not_ready ready health_warning_ended",
            id="warning",
        ),
    ],
)
def test_lasting_changes_of_health_are_logged_once(
    phases: list[Phase], events: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def main(_: VirtualLoop) -> None:
        node = Mock()
        health_log = HealthLog(lambda: node.reason, lambda: node.warnings)
        for duration_s, reason, warnings in phases:
            node.reason, node.warnings = reason, warnings
            await asyncio.sleep(duration_s)
        health_log.close()
        node.reason = "stopping"
        await asyncio.sleep(20)

    caplog.set_level(logging.INFO)
    run_virtually(main, Random(0), VirtualLoop)
    assert [vars(record)["event"] for record in caplog.records] == events.split()


def test_expected_warning_is_logged_only_if_it_outlasts_the_restart(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def main(_: VirtualLoop) -> None:
        expected = {"peer"}
        HealthLog(lambda: None, lambda: ["peer", "disk"], expected.__contains__)
        await asyncio.sleep(10)
        assert caplog.messages == ["disk"]
        expected.clear()
        await asyncio.sleep(2)
        expected.add("peer")  # Another restart does not end a warning that has been logged.
        await asyncio.sleep(10)
        assert caplog.messages == ["disk", "peer"]

    caplog.set_level(logging.WARNING)
    run_virtually(main, Random(0), VirtualLoop)


def test_restart_excuses_a_slow_start_but_no_later_outage(caplog: pytest.LogCaptureFixture) -> None:
    async def main(_: VirtualLoop) -> None:
        node = Mock()
        HealthLog(lambda: node.reason, list, lambda _: True)
        for reason in ("catching up", None, "catching up"):
            node.reason = reason
            await asyncio.sleep(20)

    caplog.set_level(logging.INFO)
    run_virtually(main, Random(0), VirtualLoop)
    assert [vars(record)["event"] for record in caplog.records] == ["ready", "not_ready"]


def test_pause_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def main(loop: VirtualLoop) -> None:
        process = loop.process("node")
        process.call(lambda: HealthLog(lambda: None, list))
        await asyncio.sleep(1)
        process.pause()
        await asyncio.sleep(5)
        process.resume()
        await asyncio.sleep(5)

    caplog.set_level(logging.WARNING)
    run_virtually(main, Random(0), VirtualLoop)
    assert [vars(record)["event"] for record in caplog.records] == ["paused"]


def test_failed_requests_are_sampled_without_their_keys(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(request_log, "_sampled_s", {})
    monkeypatch.setattr(request_log, "SAMPLE_INTERVAL_S", 3600)
    caplog.set_level(logging.DEBUG, request_log.log.name)
    for target in ("/readyz", "/read?key=s3cret", "/keys/s3cret"):
        request = Request("GET", target, {}, b"", "id", {"traceparent": "invalid"}, "", Mock())
        request.reject(ApiError(503, "Unavailable", key="s3cret"))
    assert [record.levelname for record in caplog.records] == ["INFO", "DEBUG"]
    assert "Unavailable" in caplog.text
    assert "s3cret" not in caplog.text


@pytest.mark.parametrize("must_start", [False, True])
async def test_early_disconnect_leaves_no_unawaited_coroutine(must_start: bool) -> None:
    on_start = Mock()

    async def handle() -> None:
        on_start()
        await asyncio.Event().wait()

    coroutine, earlier_tasks = handle(), asyncio.all_tasks()
    request = Request("GET", "/", {}, b"", "id", {}, "", Mock())
    run_handler(lambda _: coroutine, request, must_start=must_start)
    request.mark_disconnected()
    await asyncio.wait(asyncio.all_tasks() - earlier_tasks)
    assert inspect.getcoroutinestate(coroutine) == inspect.CORO_CLOSED
    assert on_start.called == must_start


def test_histogram_is_cumulative_and_in_seconds() -> None:
    latency = Latency()
    for ms in (0.01, 1, 1.5, 9000) * 2000:
        latency.observe(ms)
    samples = parse_samples(format_histograms("a", {"read": latency}))
    for bound, count in {"0.0001": 2000, "0.001": 4000, "5.0": 6000, "+Inf": 8000}.items():
        assert samples["a_duration_seconds_bucket", bound, "read"] == count
    assert samples["a_duration_seconds_sum", "read"] == pytest.approx(18005.02)


def test_missing_directory_does_not_fail_the_scrape(tmp_path: Path) -> None:
    samples = parse_samples(CommonMetrics("a", "n", "1", [tmp_path / "x", tmp_path]).format([]))
    assert ("service_disk_size_bytes", str(tmp_path / "x")) not in samples
    assert samples["service_disk_size_bytes", str(tmp_path)] > 0
    assert samples["process_resident_memory_bytes",] > 1 << 20


def start_of(year: int) -> datetime.datetime:
    return datetime.datetime(year, 1, 1, tzinfo=datetime.UTC)


def make_certificate(expiry_year: int) -> bytes:
    name = x509.Name.from_rfc4514_string("CN=node")
    builder = x509.CertificateBuilder(
        name, name, KEY.public_key(), 1, start_of(1990), start_of(expiry_year)
    )
    return builder.sign(KEY, None).public_bytes(serialization.Encoding.PEM)


@pytest.mark.parametrize("year", [1999, 2020, 2049, 2050, 9999])
def test_chain_expires_with_its_earliest_certificate(year: int) -> None:
    chain = make_certificate(9999) + b"A comment\r\n" + make_certificate(year)
    assert min(read_validities(chain)).expiry_s == start_of(year).timestamp()


def test_expiry_describes_the_loaded_certificate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reloading, "SETTLE_S", 0)
    cert, key = tmp_path / "cert", tmp_path / "key"
    key.write_bytes(
        KEY.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
    )
    cert.write_bytes(make_certificate(2100))
    tls = TlsContexts(TlsFiles(cert, key, None))
    for year, loaded_year in ((2020, 2100), (2200, 2200)):  # An expired certificate is rejected.
        cert.write_bytes(make_certificate(year) + b"\n" * year)  # The size reveals the change.
        tls.server.reload_if_changed()
        assert tls.certificate_expiry() == {"own": start_of(loaded_year).timestamp()}
