"""The work of routine events is linear in the data, and retries do not multiply it."""

import asyncio
from functools import partial
from pathlib import Path
from random import Random

import pytest

from secure_store.node import engine
from secure_store.storage.writer import space_upkeep
from store_support.simulated_host import Host
from store_support.simulated_pair import SimulatedPair, simulate, simulated
from testkit.sim.work import DATA_FACTOR, Work, check_scaling, count_work

pytestmark = [pytest.mark.sim, pytest.mark.full]

SECRETS = 500
MISSED_WRITES = 50  # Enough to outweigh a restart that waits for one more report to the witness.


async def count_events(
    factor: int, monkeypatch: pytest.MonkeyPatch, pair: SimulatedPair
) -> dict[str, Work]:
    """Run each event on one pair, and return its work until a failover would succeed again."""
    a, b = pair.nodes
    work: dict[str, Work] = {}

    async def miss_writes(primary: Host) -> None:
        for number in range(MISSED_WRITES * factor):
            await pair.until_written(primary, f"app/{number}", "new")

    await pair.start()
    for batch in range(factor):
        keys = (f"app/{number * factor + batch}" for number in range(SECRETS))
        ops = [{"op": "set", "key": key, "value": "old"} for key in keys]
        assert (await pair.request(a, "POST", "/txn", {"ops": ops})).status == 200

    await pair.stop(b)
    await miss_writes(a)
    with count_work() as work["restart"]:
        await pair.start()

    with count_work() as work["failover"]:
        a.kill()
        await pair.until_written(b, "app/0", "new")

    # From here on, a returning node receives a snapshot, as it does at a real size.
    monkeypatch.setattr(space_upkeep, "MAX_LOG_RECORDS", 1)
    monkeypatch.setattr(engine, "MAX_FIRST_COPY_LOG_BYTES", 0)
    await miss_writes(b)
    for _ in range(3):  # Each application of writes trims the records of the previous one.
        await pair.set(b, "app/0", "new")
        await asyncio.sleep(1)
    with count_work() as work["restart behind the log"]:
        await pair.start()
    assert a.has_logged("installing the state")
    assert not a.has_logged("quarantined")  # Its log ends where the new epoch has started.

    pair.assign_flags(primary=b)
    await pair.stop(a)
    a.erase()
    pair.remove_anchors(b)
    with count_work() as work["new disk"]:
        await pair.start()

    await pair.stop(a)
    await pair.until_written(b, "app/0", "newer")
    member = pair.create_clone(a)
    member.flags["id"], b.flags["replica"] = "c", pair.url(member)

    async def is_ready() -> bool:
        return bool((await pair.status(b)).get("witness", {}).get("failover_ready"))

    with count_work() as work["new member"]:
        member.start()
        await pair.stop(b)
        b.start()
        await pair.until(is_ready)
    assert await pair.read(member, f"app/{SECRETS * factor - 1}") == "old"
    return work


def test_work_of_routine_events_is_linear(tmp_path: Path) -> None:
    def run(factor: int) -> dict[str, Work]:
        (root := tmp_path / str(factor)).mkdir()
        with pytest.MonkeyPatch.context() as patch:
            return simulate(root, Random(1), partial(count_events, factor, patch), has_witness=True)

    small, large = run(1), run(DATA_FACTOR)
    for event in small:
        check_scaling(small[event], large[event])
        # A failover does not depend on the data. In the others, heartbeats must not hide it.
        assert (large[event].calls > 2 * small[event].calls) == (event != "failover"), event


@simulated()
async def test_reconnections_do_not_start_a_second_snapshot(
    pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = pair.nodes
    begin_snapshot, scans, is_scan_over = engine._begin_snapshot, [], asyncio.Event()

    def begin_slowly(database: object) -> object:
        scans.append(database)
        pair.loop.executor_waits.append(is_scan_over.is_set)
        return begin_snapshot(database)

    monkeypatch.setattr(engine, "_begin_snapshot", begin_slowly)
    monkeypatch.setattr(engine, "MAX_FIRST_COPY_LOG_BYTES", 0)
    await pair.set(a, "k", 1)
    await asyncio.sleep(1)
    await pair.stop(b)
    b.erase()
    pair.remove_anchors(a)
    for _ in range(4):
        b.kill()
        b.start()
        await asyncio.sleep(2)
    assert len(scans) == 1
    is_scan_over.set()
    await pair.until_ready()
    assert (len(scans), await pair.read(b, "k")) == (2, 1)
