"""Tests that two workers never own one lock or message while `lost` is false for both.

Each case runs a real worker, starts its successor, and then causes an event that could end the
first worker's ownership. At each step, the first worker records whether the successor has started,
and the value of `lost`. The case fails if both work while `lost` is false. Every case runs with a
short lease, a long lease and none. A message always has a lease, so there "none" means the default.

By default, only the cases in `SAMPLE` run. `OWNERSHIP_CASES=all` runs the whole table.
"""

import asyncio
import json
import os
import shutil
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum

import pytest

from scripts.tests.releases import TESTED_VERSIONS
from testkit.cluster import CLIENTS, Reservation, namespaces_unavailable, until

if sys.platform == "win32":
    pytest.skip("the workers need signals and fork", allow_module_level=True)

from scripts.tests.ownership_trial import ADMIN_TOKEN, Site, Trial, can_run_as_pid_1

pytestmark = [pytest.mark.cluster, pytest.mark.full]

SHORT_LEASE, LONG_LEASE = "3", "60"
OVERLAP = "second held"
"""The journal's entry for a step that ran beside the successor while `lost` was false."""


class Outcome(Enum):
    KEPT = "The first worker remains the owner."
    KEPT_IF_LONG = "A short lease may end during the event."
    EXPIRES = "The successor starts when the lease ends, which only the short one does here."
    ENDS = "The successor starts, whatever the lease."
    OVERRULED = "A documented exception: the first worker notices the successor only later."
    MAY_BE_OVERRULED = "The same, or else the first worker remains the owner."


KEPT, KEPT_IF_LONG, EXPIRES, ENDS, OVERRULED, MAY_BE_OVERRULED = Outcome


class TwoOwners(AssertionError):
    """Two workers ran at the same time, and the first one saw no loss."""


# --- Events. Each receives the `Site`. ---


def for_each_trial(function):
    async def event(site):
        await asyncio.gather(*map(function, site.trials))

    return event


def send_signal(number):
    async def event(site):
        for trial in site.trials:
            trial.send_signal(number)

    return event


sigterm, ctrl_c = send_signal(signal.SIGTERM), send_signal(signal.SIGINT)
kill, suspend = send_signal(signal.SIGKILL), send_signal(signal.SIGSTOP)


async def nothing(site):
    pass


async def trigger(site):
    """Let the workers' programs take their next action."""
    for trial in site.trials:
        trial.touch("trigger")


async def drop_packets(site):
    for index in range(site.cluster.size):
        site.cluster.blackhole(CLIENTS, index)


async def reset_connections(site):
    for index in range(site.cluster.size):
        site.cluster.cut(CLIENTS, index)
    await site.trials[0].observe(1)
    site.cluster.heal()


async def revoke_token(site):
    site.write_tokens(ADMIN_TOKEN)


async def suspend_after_a_renewal(site):
    await site.trials[0].observe(int(SHORT_LEASE))
    await suspend(site)


def restart_each_node(*, is_crash):
    async def event(site):
        for index, node in enumerate(site.cluster.nodes):
            await site.trials[0].observe(1)  # A crash may repeat the latest deliveries.
            if is_crash:
                node.kill()
            else:
                await node.terminate()
            site.cluster.start(index)
            await site.cluster.ready(index)

    return event


async def restart_all_nodes(site):
    site.cluster.power_cut()
    await site.cluster.start_all()


async def restart_a_majority(site):
    site.cluster.kill(1)
    site.cluster.kill(2)
    site.cluster.start(1)
    await site.cluster.ready(1)


async def replace_a_queue_node(site):
    port = Reservation()
    site.processes.callback(port.release)
    members = [view.bind() for view in site.cluster.views]
    flags = ["--id=new", f"--addr={port.address}", f"--join={members[0]}", "--dataDir=new"]
    node = site.start("new", [sys.executable, site.main_file, *flags], site.root)
    await node.wait_url(f"http://{port.address}/readyz")
    await site.run_command("leave", members[2])


async def back_up(site):
    if site.service == "queue":  # A group's next message, for the successor.
        for trial in site.trials:
            await trial.produce(delay_ms=10_000, group_id="backup")
    await site.run_command("backup", "backup.json")


async def restore(site):
    site.cluster.power_cut()
    for view, node in zip(site.cluster.views, site.cluster.nodes, strict=True):
        shutil.rmtree(view.data_dir)
        node.argv += ["--await_restore"] * (site.service == "lock")
        node.start()
    await site.run_command("restore", "backup.json")
    if site.service == "lock":
        for trial in site.trials:
            await site.send("/release", {"lock_name": trial.name, "client_id": "predecessor"})


@for_each_trial
async def abandon_waits(trial):
    """Wait through each node and disconnect, so that a grant or a delivery cannot be sent."""
    cluster = trial.site.cluster
    for index in range(cluster.size):
        with suppress(TimeoutError):
            async with cluster.client(index) as client, asyncio.timeout(0.3):
                if trial.site.service == "lock":
                    body = {"lock_name": trial.name, "client_id": f"c{index}", "wait_ms": 60_000}
                    await client.post("/acquire", body)
                else:
                    await client.get(f"/consume?queue={trial.name}&wait_ms=20000")


@for_each_trial
async def force_release(trial):
    await trial.site.send("/admin/force_release", {"lock_name": trial.name, "reason": "test"})


@for_each_trial
async def purge(trial):
    await trial.site.send(f"/queues/{trial.name}/messages", method="DELETE")
    await trial.produce()


@for_each_trial
async def change_settings_and_redrive(trial):
    settings = {"visibility_ms": 100, "max_deliveries": 1, "retention_ms": 3_600_000}
    await trial.site.send(f"/queues/{trial.name}", settings, method="PUT")
    await trial.site.send(f"/queues/{trial.name}/redrive", method="POST")


async def call_sqs(trial, action, **fields):
    url = trial.site.cluster.url(0, f"/000000000000/{trial.name}")
    headers = {"X-Amz-Target": f"AmazonSQS.{action}", "Content-Type": "application/x-amz-json-1.0"}
    async with trial.site.cluster.client(0) as client:
        body = json.dumps({"QueueUrl": url, **fields}).encode()
        return (await client.request("POST", "/", body=body, headers=headers)).json


@for_each_trial
async def receive_through_sqs(trial):
    """Let an SQS consumer receive and return the message before the first worker gets it."""
    await trial.produce()
    [message] = (await call_sqs(trial, "ReceiveMessage", WaitTimeSeconds=10))["Messages"]
    trial.old_receipt = {"ReceiptHandle": message["ReceiptHandle"]}
    await call_sqs(trial, "ChangeMessageVisibility", **trial.old_receipt, VisibilityTimeout=0)


@for_each_trial
async def use_old_sqs_receipt(trial):
    await call_sqs(trial, "ChangeMessageVisibility", **trial.old_receipt, VisibilityTimeout=0)
    await call_sqs(trial, "DeleteMessage", **trial.old_receipt)
    assert not (await call_sqs(trial, "ReceiveMessage")).get("Messages")


# --- The table ---


@dataclass
class Case:
    """One row of the table.

    Attributes:
        program: The first worker. See `Trial.start_first`.
        event: What happens while the first worker works and its successor waits.
        before: What happens before the first worker starts.
        observe_s: How long a successor that should not start is given to do so.
        failed_in_0_7: Whether release 0.7.0 has two owners in this case.
    """

    program: str | tuple[str, ...]
    event: Callable
    outcome: Outcome
    before: Callable = nothing
    observe_s: float = int(SHORT_LEASE) + 1
    is_pid_1: bool = False
    message: dict = field(default_factory=dict)
    failed_in_0_7: bool = False


TCP_TIMEOUT_S = 17  # Longer than a node needs to give up a dead connection.
CASES = {
    "lock/unsent-grant": Case("block", nothing, KEPT, before=abandon_waits),
    "lock/failed-and-withdrawn-acquires": Case("failed_acquires", trigger, KEPT),
    "lock/failover": Case("block", restart_each_node(is_crash=True), KEPT_IF_LONG),
    "lock/revoked-token": Case("block", revoke_token, EXPIRES),
    "lock/sigterm": Case("block", sigterm, EXPIRES),
    "lock/sigterm-handler": Case("exiting_handler", sigterm, ENDS),
    "lock/pid-1": Case("block", sigterm, KEPT, is_pid_1=True),
    "lock/pid-1-handler": Case("exiting_handler", sigterm, ENDS, is_pid_1=True),
    "lock/suspended": Case("block", suspend, EXPIRES),
    "lock/fork-and-collection": Case("fork_and_collect", trigger, KEPT),
    "lock/blocked-loop": Case("blocked_loop", nothing, KEPT),
    "lock/offline": Case(
        "block", drop_packets, EXPIRES, observe_s=TCP_TIMEOUT_S, failed_in_0_7=True
    ),
    "lock/canceled-block": Case("to_thread", ctrl_c, ENDS, failed_in_0_7=True),
    "lock/exit-with-child": Case("child", nothing, KEPT, failed_in_0_7=True),
    "lock/exit-with-thread": Case("exit_handler", trigger, KEPT),
    "lock/close": Case("close", trigger, ENDS),
    "lock/collected-generator": Case("collected_generator", trigger, ENDS),
    "lock/forced-release": Case("block", force_release, OVERRULED),
    "lock/restore": Case("block", restore, OVERRULED, before=back_up),
    "lock/run-killed": Case(("run",), kill, EXPIRES),
    "lock/run-suspended": Case(("run",), suspend, EXPIRES),
    "lock/run-offline": Case(
        ("run",), drop_packets, EXPIRES, observe_s=TCP_TIMEOUT_S, failed_in_0_7=True
    ),
    "lock/run-overdue": Case(("run", "--max_time=3"), nothing, ENDS),
    "lock/run-forced": Case(("run",), force_release, OVERRULED),
    "lock/run-pid-1": Case(("run",), sigterm, ENDS, is_pid_1=True),
    "queue/unsent-delivery": Case("block", nothing, KEPT, before=abandon_waits),
    "queue/reconnect": Case("block", reset_connections, KEPT_IF_LONG),
    "queue/handover": Case("block", restart_each_node(is_crash=False), KEPT_IF_LONG),
    "queue/failed-node": Case("block", restart_each_node(is_crash=True), KEPT_IF_LONG),
    "queue/join-and-leave": Case("block", replace_a_queue_node, KEPT_IF_LONG),
    "queue/ttl": Case("block", nothing, KEPT, message={"ttl_ms": 3000}),
    "queue/settings-and-redrive": Case("block", change_settings_and_redrive, KEPT),
    "queue/sqs": Case("block", use_old_sqs_receipt, KEPT, before=receive_through_sqs),
    "queue/fork-and-collection": Case("fork_and_collect", trigger, KEPT),
    "queue/blocked-loop": Case("blocked_loop", nothing, KEPT),
    "queue/thread-pool": Case("thread_pool", ctrl_c, KEPT),
    "queue/extension": Case("extension", suspend_after_a_renewal, KEPT),
    "queue/exit": Case("exit", trigger, ENDS),
    "queue/close": Case("close", trigger, ENDS),
    "queue/sigterm": Case("block", sigterm, ENDS),
    "queue/sigterm-handler": Case("exiting_handler", sigterm, ENDS),
    "queue/pid-1": Case("block", sigterm, ENDS, is_pid_1=True, failed_in_0_7=True),
    "queue/canceled-block": Case("to_thread", ctrl_c, ENDS, failed_in_0_7=True),
    "queue/canceling-handler": Case("to_thread", sigterm, ENDS, failed_in_0_7=True),
    "queue/timeout": Case("timeout", trigger, ENDS, failed_in_0_7=True),
    "queue/stopped-loop": Case("stopped_loop", nothing, ENDS, failed_in_0_7=True),
    "queue/suspended": Case("block", suspend, EXPIRES),
    "queue/offline": Case("block", drop_packets, EXPIRES, failed_in_0_7=True),
    "queue/revoked-token": Case("block", revoke_token, EXPIRES, failed_in_0_7=True),
    "queue/purge": Case("block", purge, OVERRULED),
    "queue/full-stop": Case("block", restart_all_nodes, MAY_BE_OVERRULED),
    "queue/restarted-majority": Case("block", restart_a_majority, MAY_BE_OVERRULED),
    "queue/restore": Case("block", restore, OVERRULED, before=back_up),
    "queue/work-sigterm": Case(("work",), sigterm, ENDS),
    "queue/work-pid-1": Case(("work",), sigterm, ENDS, is_pid_1=True),
    "queue/work-killed": Case(("work",), kill, EXPIRES),
    "queue/work-suspended": Case(("work",), suspend, EXPIRES, failed_in_0_7=True),
    "queue/work-offline": Case(("work",), drop_packets, EXPIRES, failed_in_0_7=True),
    "queue/work-purge": Case(("work",), purge, OVERRULED),
}
SAMPLE = (
    "lock/canceled-block",
    "lock/exit-with-child",
    "queue/canceled-block",
    "queue/pid-1",
    "queue/work-offline",
)
SELECTED = tuple(CASES) if os.environ.get("OWNERSHIP_CASES") == "all" else SAMPLE


async def check_trial(trial, case):
    outcome, is_short = case.outcome, trial.lease == SHORT_LEASE
    if outcome in (ENDS, OVERRULED) or (outcome is EXPIRES and is_short):
        await until(trial.has_successor, f"the successor of {trial.name} starts")
    else:
        await trial.observe(case.observe_s)
    await trial.record_next_step()
    if outcome in (OVERRULED, MAY_BE_OVERRULED):
        await until(
            lambda: trial.steps()[-1] != OVERLAP or not trial.is_working(),
            f"the first worker of {trial.name} notices its loss",
            timeout_s=int(LONG_LEASE),
        )
    elif OVERLAP in trial.steps():
        raise TwoOwners(f"{trial.name} had two owners")
    elif outcome is KEPT or (outcome is not ENDS and not is_short):
        assert not trial.has_successor(), f"{trial.name} has changed its owner"
        assert "alone lost" not in trial.steps(), f"{trial.name} has reported a false loss"


async def run_case(name, root, version=None):
    case, service = CASES[name], name.partition("/")[0]
    needs_namespaces = case.event in (drop_packets, reset_connections)
    if needs_namespaces and (reason := namespaces_unavailable()):
        pytest.skip(reason)
    if case.is_pid_1 and not can_run_as_pid_1():
        pytest.skip("a worker that is PID 1 requires Linux's unshare and user namespaces")
    site = Site(
        service, root, version, namespaces=needs_namespaces, tokens=case.event is revoke_token
    )
    # `lock-manager run` always takes a lease.
    has_none = service == "queue" or isinstance(case.program, str)
    async with site.cluster:
        with site.processes:
            trials = [
                Trial(site, lease) for lease in (SHORT_LEASE, LONG_LEASE, *["none"] * has_none)
            ]
            for trial in trials:
                await trial.prepare()
            await case.before(site)
            # The short lease comes last, so that the start of other processes cannot end it.
            for trial in reversed(trials):
                await trial.start_first(case.program, is_pid_1=case.is_pid_1, message=case.message)
                await trial.start_successor()
            await case.event(site)
            checks = (check_trial(trial, case) for trial in trials)
            for error in await asyncio.gather(*checks, return_exceptions=True):
                if error is not None:
                    raise error


@pytest.mark.parametrize("name", SELECTED)
async def test_no_two_owners(name, tmp_path):
    await run_case(name, tmp_path)


@pytest.mark.skipif("0.7.0" not in TESTED_VERSIONS, reason="needs TESTED_RELEASES=all")
@pytest.mark.parametrize("name", [name for name in SELECTED if CASES[name].failed_in_0_7])
async def test_check_finds_the_two_owners_of_release_0_7(name, tmp_path):
    with pytest.raises(TwoOwners):
        await run_case(name, tmp_path, "0.7.0")
