"""Drills that provoke alerts on the secure store."""

import asyncio
import sqlite3
from contextlib import closing
from random import Random
from typing import Final

from testkit.cluster import Reply, until
from testkit.cluster.disks import fill_file_system
from testkit.rehearsal.checks.access import require_status
from testkit.rehearsal.deployment.prometheus import shortened
from testkit.rehearsal.production import Production
from testkit.rehearsal.steps.faults import delete_damaged_files
from testkit.rehearsal.steps.step import steps

INVALID_REQUESTS: Final = 400  # More than one per second, averaged over five minutes.


async def send_invalid_tokens(production: Production, rng: Random) -> None:
    """Act like a batch job with an outdated token, most of whose requests are throttled."""
    store = production.store
    _, replica = await store.roles()
    await production.prometheus.wait_for_scrapes()  # An increase needs an earlier sample.
    async with store.connect(replica, {"Authorization": "Bearer outdated"}) as client:
        for _ in range(INVALID_REQUESTS):
            reply = await client.get("/status")
            assert isinstance(reply, Reply), reply
            assert reply.status in (401, 429), reply
    await production.prometheus.wait_for({(shortened("SecureStoreGuessing"), store.command)})


async def fill_audit_disk(production: Production, rng: Random) -> None:
    """Fill the disk of the replica's audit log until the replica rejects a read."""
    store = production.store
    _, replica = await store.roles()
    filler = store.audit_files.get(replica, replica.data_dir / "audit").with_name("filler")

    async def is_rejected() -> bool:
        await asyncio.to_thread(fill_file_system, filler)
        reply = await store.request(replica, "GET", "/status")
        return isinstance(reply, Reply) and reply.json.get("error") == "Audit log unavailable"

    await production.prometheus.wait_for_scrapes()
    await until(is_rejected, "the replica to reject a request")
    filler.unlink()
    await production.prometheus.wait_for({("SecureStoreAuditRefusals", store.command)})


async def leave_write_unconfirmed(production: Production, rng: Random) -> None:
    """Write to the primary just after its replica and its witness have frozen."""
    store = production.store
    await production.prometheus.wait_for_scrapes()
    primary, replica = await store.roles()
    async with production.downtime(store):
        for node in (store.witness, replica):
            node.process.pause()
        reply = await store.request(primary, "POST", "/set", {"key": "unconfirmed", "value": 1})
        for node in (store.witness, replica):
            node.process.resume()
    require_status(reply, 503, "a write without the replica and the witness")
    await production.prometheus.wait_for({("SecureStoreWritesUnknown", store.command)})


async def damage_value(production: Production, rng: Random) -> None:
    """Overwrite a value in the running replica's database, read it, and wait for the repair."""
    store = production.store
    _, replica = await store.roles()
    await store.restart(replica)  # The value is then no longer in memory.
    await store.wait_healthy()
    await production.prometheus.wait_for_scrapes()
    async with store.expect_log("repaired", [replica]):
        with closing(sqlite3.connect(replica.data_dir / "store.db")) as database, database:
            database.execute("UPDATE vals SET sealed = zeroblob(length(sealed)) WHERE key = 'old0'")
        require_status(await store.request(replica, "GET", "/get?key=old0"), 503, "a damaged value")
    await store.wait_healthy()
    await production.prometheus.wait_for({("SecureStoreDamage", store.command)})
    delete_damaged_files(store)


DRILLS: Final = steps(
    "secure", send_invalid_tokens, fill_audit_disk, leave_write_unconfirmed, damage_value
)
