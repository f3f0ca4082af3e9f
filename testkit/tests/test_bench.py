"""The benchmark harness, run on the services alone. No test depends on a measured speed."""

import asyncio
import subprocess
import sys
from array import array
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from testkit.bench import chart, report, servers
from testkit.bench.__main__ import main, parse_arguments, select_table
from testkit.bench.drivers.release import Released
from testkit.bench.load import Sample, Target, compare, percentile
from testkit.bench.page import END_MARKER, PageTable
from testkit.bench.workloads import WORKLOADS, select_workloads
from testkit.releases import LAST_VERSION, release_directory
from testkit.sim.loading import ROOT

linux_only = pytest.mark.skipif(not servers.HAS_PROC, reason="reads /proc")
needs_history = pytest.mark.skipif(not (ROOT / ".git").exists(), reason="extracts a release")


def run_harness(*arguments):
    """Run the command, and return the cells of each line of its tables."""
    command = [sys.executable, "-m", "testkit.bench", "--seconds=0.1", "--rounds=1", *arguments]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, encoding="utf-8", check=False)
    assert result.returncode == 0, result.stderr
    return [line[2:-2].split(" | ") for line in result.stdout.splitlines() if line.startswith("|")]


@linux_only
@pytest.mark.cluster
@pytest.mark.full
def test_each_service_is_measured_through_its_client():
    names = ["lock-32", "queue-cycle-1q-1", "cache-get-1", "store-vault-set-8"]
    header, _, *rows = run_harness("--no_peers", *names)
    assert header == list(report.COMPARISON_COLUMNS)
    assert [row[0] for row in rows] == [select_workloads(name)[0].title for name in names]
    assert all(float(row[2].replace(",", "")) > 0 for row in rows)


@linux_only
@pytest.mark.cluster
@pytest.mark.full
def test_sustained_run_reports_each_node_and_a_summary():
    _, _, interval, header, _, summary = run_harness("--sustained=0.7", "lock-32")
    assert len(interval[-1].split(", ")) == 3
    assert header == list(report.SUSTAINED_COLUMNS)
    assert len(summary) == len(header)


@linux_only
@pytest.mark.cluster
@pytest.mark.full
@needs_history
def test_burst_and_full_queue_are_compared_with_a_release():
    names = ["burst-queue", "full-queue"]
    header, _, *rows = run_harness(f"--release={LAST_VERSION}", *names)
    assert header == list(report.OVERLOAD_COLUMNS)
    assert [row[:2] for row in rows] == [
        [select_workloads(name)[0].title, f"Our {LAST_VERSION}"] for name in names
    ]
    assert rows[0][-1] == "0 of 3,000 / 0 of 3,000"


@asynccontextmanager
async def locate_client(_):
    """Yield a target whose calls fail unless they use the cache's package of 0.4.0."""

    def call(_):
        path = Path(servers.import_service("mesi_cache").__file__)
        assert path.is_relative_to(release_directory("0.4.0"))

    yield Target(None, call, blocking=True)


@pytest.mark.cluster
@pytest.mark.full
@needs_history
async def test_release_runs_its_own_code():
    async with Released("0.4.0", locate_client)(servers.Testbed()) as target:
        (sample,) = await compare([target], 2, seconds=0, rounds=1)
    assert len(sample.latencies_s) == 2


def test_failed_calls_are_reported_and_do_not_count_toward_the_rate():
    samples = [Sample(array("d", [0.1] * 2000), elapsed_s=1, failures=n) for n in (500, 2000)]
    assert report.format_comparison(samples)[1] == "inf"
    assert samples[0].rate == 1500
    assert report.format_failures(samples, samples) == "1,000 of 4,000 / 4,000 of 4,000"


async def test_sides_alternate_and_each_call_is_counted():
    calls = []

    def create_target(name):
        async def call(caller):
            calls.append(name)
            await asyncio.sleep(0)

        return Target(None, call)

    # In a turn that ends at once, the caller makes exactly one call.
    samples = await compare([create_target("a"), create_target("b")], 1, seconds=0, rounds=2)
    assert "".join(calls) == "ab" + "ab" + "ba"
    assert [len(sample.latencies_s) for sample in samples] == [2, 2]


def test_row_shows_the_service_before_the_baseline():
    service = Sample(array("d", [0.001] * 2000), elapsed_s=1, client_cpu_s=0.1, server_cpu_s=0.4)
    baseline = Sample(array("d", [0.02] * 1000), elapsed_s=2, client_cpu_s=0.3, server_cpu_s=0.5)
    cells = report.format_comparison([service, baseline])
    assert cells == ["2,000 / 500", "4.00", "1.0 / 20", "50 / 300", "200 / 500"]


def test_several_runs_give_medians_and_ranges():
    runs = [
        [Sample(array("d", [0.001] * rate), elapsed_s=1) for rate in rates]
        for rates in ((100, 50), (900, 100), (200, 200))
    ]
    rates, ratios, *_ = report.format_comparison(*runs)
    assert (rates, ratios) == ("200 / 100", "2.00 (1.00–9.00)")


def test_ratio_agrees_with_the_rates_of_its_row():
    runs = [
        [Sample(array("d", [0.001] * rate), elapsed_s=1) for rate in rates]
        for rates in ((360, 400), (480, 500), (490, 350))
    ]
    rates, ratios, *_ = report.format_comparison(*runs)
    assert (rates, ratios) == ("480 / 400", "1.20 (0.90–1.40)")


def test_percentile():
    assert [percentile(range(200, 0, -1), percent) for percent in (50, 99, 100)] == [100, 198, 200]


def test_update_replaces_only_the_measured_row_and_keeps_the_order(tmp_path):
    page = tmp_path / "speed.md"
    page.write_text(f"before\n<!-- results: t -->\n{END_MARKER}\nafter\n")
    table = PageTable(page, "t", ["Name", "Peer", "Rate"], keys=[["set", "etcd"], ["set", "Vault"]])
    for row in (["set", "Vault", "2"], ["set", "etcd", "1"], ["set", "etcd", "3"]):
        table.store(f"machine {row[2]}", row)
    assert page.read_text() == (
        "before\n<!-- results: t -->\n\nmachine 3\n\n| Name | Peer | Rate |\n| --- | --- | --- |\n"
        f"| set | etcd | 3 |\n| set | Vault | 2 |\n\n{END_MARKER}\nafter\n"
    )


def test_workloads_have_distinct_names_and_rows():
    assert all(select_workloads(workload.name) == [workload] for workload in WORKLOADS)
    assert len({(workload.title, workload.peer) for workload in WORKLOADS}) == len(WORKLOADS)


def test_chart_shows_the_published_ratios():
    assert chart.PICTURE.read_text("utf-8") == chart.draw(), "run python -m testkit.bench.chart"


@pytest.mark.parametrize("flags", [[], ["--sync_delay_ms=2"]])
def test_speed_page_has_a_table_for_each_published_run(flags):
    assert select_table(parse_arguments([*flags, f"--update={ROOT / 'docs/speed.md'}"])).exists()


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["loc"], "there is no workload loc"),
        (["--seconds=nan"], "expected a number above 0"),
        (["--sync_delay_ms=-1"], "expected a number above 0"),
        (["--sustained=70"], "a fraction of at most 1"),
        (["--sustained=0.7", "store-vault"], "only workloads with tasks"),
        (["--sustained=0.5", "--peak_rate=100"], "exactly one workload"),
        (["--sustained=0.5", "burst"], "neither --release, burst nor full-queue"),
        (["--release=0.4.0", "--no_peers"], "not allowed with"),
        (["--update=page.md", "--seconds=1"], "at least --seconds 5"),
    ],
)
def test_invalid_arguments_are_rejected(argv, message, capsys):
    with pytest.raises(SystemExit):
        main(argv)
    assert message in capsys.readouterr().err
