"""Tests of a `LockClient` whose waiting acquires share a connection, in virtual time."""

import asyncio
from random import Random
from unittest.mock import patch

import pytest

from lock_manager.client import LockClient, LockError, LockTimeout
from lock_manager.vendor.nodekit.client.failover.machine import Failover
from lock_support.client_threads import THREADS
from lock_support.simulated_service import simulate_service

pytestmark = [pytest.mark.sim, pytest.mark.full]

NAMES = [f"lock{number}" for number in range(20)]


class Application:
    """A process with one task for each of the locks, all of which another client holds."""

    def __init__(self, service, **options):
        self.service = service
        self.client = LockClient(service.urls, **options)
        self.process = service.loop.process("waiters")

    async def start(self, wait_s):
        for name in NAMES:
            await self.service.cluster.call("/acquire", {"lock_name": name, "client_id": "holder"})
        self.outcomes = self.process.spawn(self._run(wait_s))
        await asyncio.sleep(4)

    def release_all(self):
        for name in NAMES:
            self.service.force_release(name)

    async def _run(self, wait_s):
        async with self.client:
            return set(await asyncio.gather(*(self._acquire(name, wait_s) for name in NAMES)))

    async def _acquire(self, name, wait_s):
        try:
            async with self.client.lock(name, wait=wait_s):
                return "granted"
        except LockError as error:
            return type(error)


def test_waiters_do_not_poll(tmp_path):
    async def main(service):
        application = Application(service)
        await application.start(wait_s=60)
        with patch.object(Failover, "advance", autospec=True, side_effect=Failover.advance) as spy:
            await asyncio.sleep(10)
        application.release_all()
        assert await application.outcomes == {"granted"}
        assert spy.call_count == 0

    simulate_service(tmp_path, Random(1), main)


def test_waiters_outlast_two_token_rotations(tmp_path):
    async def main(service):
        tokens = ["first"]
        application = Application(service, token=lambda: tokens[-1])
        await application.start(wait_s=60)
        for token in ("second", "third"):
            # The client reconnects with the new token before the nodes know it.
            tokens.append(token)
            await asyncio.sleep(1.2)
            service.loop.net.reset()
            await asyncio.sleep(0.3)
            service.cluster.write_tokens({token: "write"})
            await asyncio.sleep(6)
        application.release_all()
        assert await application.outcomes == {"granted"}

    simulate_service(tmp_path, Random(1), main, tokens={"first": "write"})


def test_suspension_does_not_use_up_the_time_for_a_failover(tmp_path):
    async def main(service):
        application = Application(service, timeout=1)
        await application.start(wait_s=9)
        threads = [application.process, *THREADS[application.process]]
        for process in (*threads, service.leader.process):
            process.pause()
        await asyncio.sleep(10)
        for thread in threads:
            thread.resume()
        assert await application.outcomes == {LockTimeout}

    simulate_service(tmp_path, Random(1), main)
