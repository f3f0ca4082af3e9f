"""Run the lock recipe for other languages with Node.js."""

import asyncio
import os
import signal
from contextlib import ExitStack

import pytest

from lock_manager import LockClient
from scripts.tests.nodejs import requires_nodejs
from scripts.tests.releases import main_file_of, send, service_cluster
from scripts.tests.sandbox import ROOT
from scripts.tests.strangers import ANSWERS, OK, run_stranger
from testkit.cluster import NodeProcess, until

pytestmark = [
    pytest.mark.full,
    pytest.mark.cluster,
    requires_nodejs(),
]

RECIPE = ROOT / "recipes/with_lock.mjs"
IMPORTS = f"""
import {{ setTimeout as sleep }} from "node:timers/promises";
import {{ withLock }} from "{RECIPE.as_uri()}";
"""
# The first hold outlasts a lease, so it depends on renewals through another node.
COUNTER = """
let counter = 0;
const tokens = new Set();
async function increment({ fencingToken }) {
  const value = counter;
  console.log("holding");
  tokens.add(fencingToken);
  await sleep(value ? 10 : 11_000);
  counter = value + 1;
}
await Promise.all(Array.from({ length: 10 }, () => withLock("x", increment, { waitMs: 90_000 })));
console.log(`counter ${counter}, tokens ${tokens.size}`);
"""
FAILURES = """
const report = (error) => console.log(error.message);
await withLock("x", () => { throw new Error("the work failed"); }).catch(report);
await withLock("x", async ({ signal }) => {
  await withLock("x", () => {}, { waitMs: 0 }).catch(report);
  await new Promise((resolve) => signal.addEventListener("abort", resolve));
}, { waitMs: 0 }).catch(report);
"""
FORCED_RELEASE = """
const body = JSON.stringify({ lock_name: "x", reason: "test" });
const url = process.env.LOCK_MANAGER_URL.split(",")[0] + "/admin/force_release";
const work = () => fetch(url, { method: "POST", body });
await withLock("x", work).catch((error) => console.log(error.message));
"""
BRIEF_HOLD = 'console.log(await withLock("x", () => "done"));'
LONG_WAIT = 'await withLock("x", (held) => console.log(held.fencingToken), { waitMs: 90_000 });'
HOLD_UNTIL_SIGNALED = """
await withLock("x", () => new Promise((resolve) => {
  process.once("SIGUSR2", resolve);
  console.log("holding");
}));
"""


@pytest.fixture
async def cluster(tmp_path):
    env = {"LOCK_MANAGER_ELECTION_TIMEOUT_MS": "1000"}
    async with service_cluster("lock", main_file_of("lock"), tmp_path, env) as cluster:
        yield cluster


def run_node(cluster, source=None, first=0, *, urls=None, recipe=RECIPE):
    arguments = ["--input-type=module", "-e", IMPORTS + source] if source else [str(recipe)]
    env = {"LOCK_MANAGER_URL": ",".join(urls or cluster.urls[first:] + cluster.urls[:first])}
    return NodeProcess("recipe", ["node", *arguments], log=cluster.root / "recipe.log", env=env)


async def test_callers_exclude_each_other_while_the_leader_freezes(cluster):
    await send(cluster, 0, "/locks")
    leader = [(await send(cluster, i, "/status"))["state"] for i in range(3)].index("LEADER")
    with run_node(cluster, COUNTER, first=leader) as program:
        await program.wait_log("holding")
        cluster.pause(leader)
        assert await program.wait(100) == 0, program.output()
        assert "counter 10, tokens 10" in program.output()
    assert (await send(cluster, (leader + 1) % 3, "/locks"))["locks"] == []


async def test_failed_work_releases_the_lock_and_a_loss_aborts_the_work(cluster):
    with run_node(cluster, FAILURES) as program:
        await program.wait_log("Lock is held")
        await send(cluster, 0, "/admin/force_release", {"lock_name": "x", "reason": "test"})
        assert await program.wait() == 0
        assert program.output().splitlines() == [
            "the work failed",
            "cannot acquire x: Lock is held",
            "lost the lock x",
        ]


async def test_recipe_runs_as_a_program(cluster):
    with run_node(cluster) as program:
        assert await program.wait() == 0
        assert program.output() == "working with fencing token 1\n"


async def test_forced_release_after_the_last_renewal_is_reported(cluster):
    with run_node(cluster, FORCED_RELEASE) as program:
        assert await program.wait() == 0
        assert program.output() == "lost the lock x\n"


async def test_wrong_urls_are_reported(cluster):
    with run_node(cluster, urls=[cluster.url(0).removeprefix("http://")]) as program:
        assert await program.wait() == 1
        assert "must look like http://HOST:PORT" in program.output()
    with run_stranger(OK) as stranger, run_node(cluster, urls=[stranger.url]) as program:
        assert await program.wait() == 1
        assert stranger.paths == ["/acquire", "/withdraw"]


async def test_recipes_skip_other_programs(cluster):
    with ExitStack() as stack:
        urls = [stack.enter_context(run_stranger(answer)).url for answer in ANSWERS.values()]
        with run_node(cluster, BRIEF_HOLD, urls=urls + cluster.urls) as program:
            assert await program.wait() == 0, program.output()
        election = ROOT / "recipes/election.mjs"
        with run_node(cluster, urls=urls + cluster.urls, recipe=election) as program:
            await program.wait_log("leading with token")


@pytest.mark.skipif(not hasattr(signal, "SIGUSR2"), reason="requires SIGUSR2")
async def test_renewals_and_the_release_go_on_to_a_node(cluster):
    with run_stranger(None) as first, run_stranger(None) as second:
        first.upstream = second.upstream = cluster.url(0)
        urls = [first.url, second.url, *cluster.urls]
        with run_node(cluster, HOLD_UNTIL_SIGNALED, urls=urls) as program:
            await program.wait_log("holding")
            first.answer = OK
            await until(lambda: "/keepalive" in second.paths, "a renewal at the second URL")
            second.answer = OK
            os.kill(program.pid, signal.SIGUSR2)
            assert await program.wait() == 0, program.output()
    assert (await send(cluster, 0, "/locks"))["locks"] == []


async def test_waiter_keeps_its_position_ahead_of_a_later_caller(cluster):
    async def has_waiter():
        return (await send(cluster, 0, "/status"))["waiters"]

    holder = {"lock_name": "x", "client_id": "first"}
    await send(cluster, 0, "/acquire", holder)
    with (
        run_stranger(OK) as stranger,
        run_node(cluster, LONG_WAIT, urls=[stranger.url, *cluster.urls]) as program,
    ):
        await until(has_waiter)
        async with LockClient(cluster.urls) as client:
            later = asyncio.create_task(client.lock("x", wait=90).acquire())
            # After two visits to all nodes, the recipe has closed its oldest copies.
            await until(lambda: len(stranger.paths) >= 3, "the third round", timeout_s=40)
            await send(cluster, 0, "/release", holder)
            assert await program.wait() == 0, program.output()
            assert program.output() == "2\n"
            assert await later
