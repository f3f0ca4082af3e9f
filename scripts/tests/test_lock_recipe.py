"""Run the lock recipe for other languages with Node.js."""

import shutil

import pytest

from scripts.tests.releases import main_file_of, send, service_cluster
from scripts.tests.sandbox import ROOT
from testkit.cluster import NodeProcess

pytestmark = [
    pytest.mark.full,
    pytest.mark.cluster,
    pytest.mark.skipif(not shutil.which("node"), reason="requires Node.js"),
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


@pytest.fixture
async def cluster(tmp_path):
    env = {"LOCK_MANAGER_ELECTION_TIMEOUT_MS": "1000"}
    async with service_cluster("lock", main_file_of("lock"), tmp_path, env) as cluster:
        yield cluster


def run_node(cluster, source=None, first=0):
    arguments = ["--input-type=module", "-e", IMPORTS + source] if source else [str(RECIPE)]
    env = {"LOCK_MANAGER_URL": ",".join(cluster.urls[first:] + cluster.urls[:first])}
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
