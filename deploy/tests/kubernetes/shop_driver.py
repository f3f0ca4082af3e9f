"""A program that runs in a pod beside the example shop, and uses all four Services.

It reads one command per line from standard input, and responds with one line of JSON:

    store SCALE  Store the data of `preload.py`, at that scale. The cache gets a fifth more.
    verify       Check that all stored data is intact.
    open         Start the shop and its customers.
    close        Stop them, and report each call that has failed.

A failed command ends the program with a traceback.
"""

import asyncio
import itertools
import json
import os
import re
import ssl
import sys
import tempfile
import time
import uuid
from contextlib import suppress
from functools import partial
from pathlib import Path

import aiohttp
import preload

from lock_manager import LockClient
from mesi_cache import CacheClient
from message_queue import QueueClient
from secure_store import SecureClient

STOREFRONT = "http://127.0.0.1:8080"
COMMANDS = {"lock": "lock-manager", "queue": "message-queue"}
FAILURE_LINE = re.compile(r"(storefront|worker): .* failed|Traceback")
CLIENT_LINE = re.compile(r"lock_manager|message_queue|mesi_cache|secure_store")
CUSTOMERS = 3
PAUSE_S = 0.3
TIMEOUT_S = 120


def admin_token(service):
    return Path(f"/admin/{service}").read_text()


async def run_command(service, subcommand):
    """Run one of a service's commands with its admin token, and return the output."""
    arguments = [COMMANDS[service], *subcommand.split(), "--token_file", f"/admin/{service}"]
    process = await asyncio.create_subprocess_exec(*arguments, stdout=asyncio.subprocess.PIPE)
    output, _ = await process.communicate()
    assert process.returncode == 0, arguments
    return output.decode()


class Shop:
    """The shop's two processes, with customers that check every response."""

    def __init__(self, session, store):
        self._session, self._store = session, store
        self._processes, self._tasks = [], []
        self._log = tempfile.TemporaryFile("a+")  # noqa: SIM115 - `close` closes it
        self._is_open = True
        self._orders, self._failures = [], []
        self._longest_call_s = 0.0
        self._fresh_reads = 0

    async def open(self):
        preparation = await self._start("prepare.py", SECURE_STORE_TOKEN=admin_token("secure"))
        assert await preparation.wait() == 0, self._read_log()
        self._processes = [await self._start(name) for name in ("storefront.py", "worker.py")]
        async with asyncio.timeout(TIMEOUT_S):
            while not await self._is_listening():  # noqa: ASYNC110 - no event signals this
                await asyncio.sleep(PAUSE_S)
        activities = [*[self._buy] * CUSTOMERS, self._replace_secret]
        self._tasks = [asyncio.create_task(self._repeat(activity)) for activity in activities]

    async def close(self):
        """Wait until every order is shipped, and return a report."""
        self._is_open = False
        await asyncio.gather(*self._tasks)
        async with asyncio.timeout(TIMEOUT_S):
            for order in self._orders:
                while not (await self._call("GET", f"/orders/{order}"))["tracking"]:  # noqa: ASYNC110
                    await asyncio.sleep(PAUSE_S)
        for process in self._processes:
            process.terminate()
            await process.wait()
        lines = self._read_log()
        self._log.close()
        return {
            "failures": self._failures + list(filter(FAILURE_LINE.match, lines)),
            "client_log": list(filter(CLIENT_LINE.match, lines)),
            "orders": len(self._orders),
            "fresh_reads": self._fresh_reads,
            "longest_call_s": round(self._longest_call_s, 1),
        }

    async def _start(self, program, **variables):
        return await asyncio.create_subprocess_exec(
            sys.executable,
            program,
            env=os.environ | variables,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=self._log,
            stderr=self._log,
        )

    def _read_log(self):
        self._log.seek(0)
        return self._log.readlines()

    async def _is_listening(self):
        with suppress(aiohttp.ClientConnectionError):
            return await self._call("GET", "/orders/none")
        return False

    async def _repeat(self, activity):
        for number in itertools.count():
            if not self._is_open:
                return
            try:
                await activity(number)
            except Exception as error:  # noqa: BLE001 - the report lists it
                self._failures.append(f"{time.strftime('%X')} {activity.__name__}: {error!r}")
            await asyncio.sleep(PAUSE_S)

    async def _call(self, method, path):
        started = time.monotonic()
        async with self._session.request(method, STOREFRONT + path) as response:
            assert response.ok, (path, response.status)
            self._longest_call_s = max(self._longest_call_s, time.monotonic() - started)
            return await response.json()

    async def _buy(self, _):
        cart = f"/carts/{uuid.uuid4().hex}"
        for product in ("coffee", "tea"):
            await self._call("POST", f"{cart}/items/{product}")
        order = await self._call("POST", f"{cart}/checkout")
        assert order["items"] == ["coffee", "tea"], order
        self._orders.append(order["order_id"])
        await asyncio.sleep(PAUSE_S)  # The worker ships at most ten orders per second.

    async def _replace_secret(self, number):
        """Overwrite a secret, and read it through Vault's API from whichever pod responds."""
        await self._store.set("rotated", {"number": number})
        # Unlike the clients, this request has no retries. It may fail, but must not be stale.
        with suppress(aiohttp.ClientError, TimeoutError):
            async with self._session.get(
                f"{os.environ['SECURE_STORE_URL']}/v1/secret/data/rotated",
                headers={"X-Vault-Token": os.environ["SECURE_STORE_TOKEN"], "Connection": "close"},
                ssl=ssl.create_default_context(cafile=os.environ["SECURE_STORE_CA"]),
                timeout=aiohttp.ClientTimeout(3),
                raise_for_status=True,
            ) as response:
                secret = (await response.json())["data"]["data"]
                assert secret == {"number": number}, f"read {secret} after writing {number}"
                self._fresh_reads += 1


async def serve(clients, session):
    data_sets, shop = {}, None
    while command := (await asyncio.to_thread(sys.stdin.readline)).split():
        result = None
        match command:
            case ["store", scale]:
                for service, kind in preload.DATA_SETS.items():
                    data_sets[service] = kind(float(scale) * (1.2 if service == "cache" else 1))
                # The leases must outlast a complete restart and a restore.
                data_sets["lock"].lease_ms = preload.DAY_MS
                for service, data in data_sets.items():
                    await data.store(clients[service])
            case ["verify"]:
                for service, data in data_sets.items():
                    await data.verify(clients[service], partial(run_command, service))
            case ["open"]:
                shop = Shop(session, clients["secure"])
                await shop.open()
            case ["close"]:
                result = await shop.close()
            case _:
                raise ValueError(f"unknown command: {command}")
        print(json.dumps(result), flush=True)


async def main():
    async with (
        LockClient() as locks,
        QueueClient() as queue,
        CacheClient(timeout=30) as cache,
        SecureClient(token=admin_token("secure")) as store,
        aiohttp.ClientSession() as session,
    ):
        await serve({"lock": locks, "queue": queue, "cache": cache, "secure": store}, session)


if __name__ == "__main__":
    asyncio.run(main())
