"""A drill in which `promtool` evaluates deploy/alerts.yml on the metrics of simulated nodes."""

import json
import shutil
import subprocess
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

import aiohttp
import pytest
from prometheus_client.parser import text_string_to_metric_families

from queue_support.sim.client_world import simulate
from queue_support.sim.workers import FOREVER_S, start_consumer, start_http_consumer, start_producer

RULES = Path(__file__).parents[3] / "deploy/alerts.yml"
pytestmark = [
    pytest.mark.sim,
    pytest.mark.full,
    pytest.mark.skipif(
        shutil.which("promtool") is None or not RULES.exists(),
        reason="requires promtool and the repository's deploy/ directory",
    ),
]
SCRAPE_INTERVAL_S = 15
KILL_S, ALERT_S, END_S = 195, 345, 480
INCIDENTS = {
    "misspelled": "MessageQueueStalled",
    "unread": "MessageQueueStalled",
    "expiring": "MessageQueueUnread",
    "quiet": "MessageQueueJobStuck",
    "tasks": "MessageQueueJobStuck",
    "workers": "MessageQueueJobStuck",
    "failing": "MessageQueueJobStuck",
    "outlasting": "MessageQueueLeasesExpire",
}
"""The alert that each queue must raise. Any other queue must raise none."""


async def start_incidents(world):
    def hang_once(message):
        return FOREVER_S if message.body == 0 else 0.5

    async def fail_first_message():
        async for message in world.client().consume("failing"):
            with suppress(ZeroDivisionError):
                async with message:
                    divmod(1, message.body)

    start_producer(world, "misspelled", 20)
    start_consumer(world, "mispelled", lambda _: 0)
    start_producer(world, "unread", 20)
    await world.request("PUT", "/queues/expiring", {"retention_ms": 120_000})
    start_producer(world, "expiring", 20)
    start_producer(world, "quiet", 70)
    start_consumer(world, "quiet", hang_once)
    start_producer(world, "tasks", 2, groups=40)
    start_consumer(world, "tasks", hang_once, handlers=10)
    start_producer(world, "failing", 2, groups=40)  # The other groups keep advancing.
    world.program("failing worker").run(fail_first_message())
    start_producer(world, "workers", 2, groups=40)
    await world.request("PUT", "/queues/outlasting", {"max_deliveries": 1000})
    await world.produce("outlasting", 1)
    for _ in range(2):
        start_consumer(world, "workers", hang_once)
        start_http_consumer(world, "outlasting", 40)


async def start_healthy_work(world):
    for queue, count, job_s in (("slow", 100, 5), ("slower", 12, 100)):
        await world.produce(queue, count)
        start_consumer(world, queue, lambda _, job_s=job_s: job_s)
    start_producer(world, "delayed", 20, delay_ms=3_600_000)
    await world.produce("retried", 1)
    message = await world.request("GET", "/consume?queue=retried")
    await world.request(
        "POST",
        "/nack",
        {"message_id": message["id"], "receipt": message["receipt"], "delay_ms": 3_600_000},
    )
    await world.produce("poisoned", 1)
    for _ in range(2):  # The message becomes a dead letter after five expired leases.
        start_http_consumer(world, "poisoned", 40)


async def scrape(machine):
    async with aiohttp.request("GET", f"http://{machine.addr}/metrics?format=prometheus") as reply:
        families = text_string_to_metric_families(await reply.text())
    for sample in (sample for family in families for sample in family.samples):
        if "queue" in sample.labels or sample.name == "queue_messages_expired_total":
            labels = sample.labels | {"job": "message-queue", "instance": machine.addr}
            pairs = ",".join(f'{name}="{value}"' for name, value in labels.items())
            yield f"{sample.name}{{{pairs}}}", sample.value


def format_values(values):
    """Format the values of a series, by scrape number, as Prometheus would store them."""
    return " ".join(
        str(values.get(number, "stale" if number - 1 in values else "_"))
        for number in range(END_S // SCRAPE_INTERVAL_S + 1)
    )


def expect_alerts(at_s, query, incidents):
    samples = [
        {"labels": f'{{alertname="{alert}",queue="{queue}"}}', "value": 1}
        for queue, alert in incidents.items()
    ]
    expr = f"count by (alertname, queue) ({query})"
    return {"expr": expr, "eval_time": f"{at_s}s", "exp_samples": samples}


@pytest.mark.timeout(600)
@pytest.mark.parametrize("victim", range(3))
def test_every_incident_raises_its_alert_in_time(tmp_path, victim):
    """Each queue loses its owner in one of the three runs, and keeps it in the others."""
    series = defaultdict(dict)

    async def scenario(world):
        await world.sleep(30)  # Wait until the owners are balanced.
        await start_healthy_work(world)
        await start_incidents(world)
        machines, start_s = list(world.machines), world.loop.time()
        for number, at_s in enumerate(range(0, END_S + 1, SCRAPE_INTERVAL_S)):
            await world.sleep(max(0, start_s + at_s - world.loop.time()))
            for machine in machines:
                async for name, value in scrape(machine):
                    series[name][number] = value
            if at_s == KILL_S:
                await world.sleep(5)
                machines.pop(victim).kill()
        assert await world.counts("poisoned.dead") == (1, 0, 0)

    simulate(1, tmp_path, scenario, initial_nodes=3)
    checks = [
        expect_alerts(at_s, "ALERTS", INCIDENTS)
        for at_s in range(ALERT_S, END_S + 1, SCRAPE_INTERVAL_S)
    ]
    checks.append(expect_alerts(END_S, f"max_over_time(ALERTS[{END_S}s])", INCIDENTS))
    test = {
        "interval": f"{SCRAPE_INTERVAL_S}s",
        "input_series": [
            {"series": name, "values": format_values(values)} for name, values in series.items()
        ],
        "promql_expr_test": checks,
    }
    path = tmp_path / "drill.json"
    path.write_text(
        json.dumps({"rule_files": [str(RULES)], "evaluation_interval": "15s", "tests": [test]})
    )
    command = ["promtool", "test", "rules", str(path)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
