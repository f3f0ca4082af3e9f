"""The part of the access comparison that changes secrets, and reads them through every route.

Each stored value contains a unique marker, so a response can be searched whatever its format.
"""

import re
from math import inf
from random import Random
from typing import Any

from secure_store.cli.client.folders import read_selection
from store_support.access_model import MAX_VERSIONS, Caller, Model, Version
from store_support.simulated_host import Host
from store_support.simulated_pair import Reply, SimulatedPair

KEYS = ("a/v", "terraform/v")
FROM_START = {"Last-Event-ID": "0-0000000000000000"}
TTL_MS = 20 * 60_000


def find_markers(content: object) -> list[str]:
    """Return the markers of the values in a response."""
    return re.findall(r"marker-\d+", str(content))


class ValueComparison:
    """The secrets of one run. The observer writes them, and any token reads them."""

    def __init__(self, pair: SimulatedPair, model: Model, random: Random) -> None:
        self.pair, self.model, self.random = pair, model, random
        self._retries: list[tuple[dict[str, Any], dict[str, str]]] = []  # Bodies and headers.

    def _add_version(self, key: str) -> dict[str, Any]:
        ttl_ms = self.random.choice((inf, inf, TTL_MS))
        marker = f"marker-{len(self.model.versions)}"
        self.model.set_value(key, marker, ttl_ms)
        return {"key": key, "value": {marker: 1}} | ({} if ttl_ms == inf else {"ttl_ms": ttl_ms})

    async def change(self, primary: Host) -> list[Version]:
        """Perform a random write, and return the versions that it has added."""
        model, key = self.model, self.random.choice(KEYS)
        count, retained = len(model.versions), model.retained(key)
        live = [v for v in retained if not v.is_destroyed and model.now_ms < v.expires_ms]
        action = self.random.choice(("set", "set", "prune", "delete", "delete", "destroy", "reset"))
        body: dict[str, Any] = {"key": key}
        headers = {}
        if action == "prune":
            ops = [{"op": "set", **self._add_version(key)} for _ in range(MAX_VERSIONS + 1)]
            path, body = "/txn", {"ops": ops}
        elif action == "set" or not live:
            path, body, headers = "/set", self._add_version(key), {"Idempotency-Key": str(count)}
            self._retries.append((body, headers))
        elif action == "reset":
            path = "/destroy"
            model.destroy_key(key)
        elif action == "destroy":
            version = self.random.choice(live[-2:])
            path, body["version"], version.is_destroyed = "/destroy", version.number, True
        else:
            version = self.random.choice(live[-2:])
            version.is_deleted = not version.is_deleted
            path = _vault_path(key, "delete" if version.is_deleted else "undelete")
            body = {"versions": [version.number]}
        print("   ", action, key, path)
        reply = await self.pair.request(primary, "POST", path, body, headers)
        assert reply.status in (200, 204), reply
        return model.versions[count:]

    def forget_retries(self) -> None:
        """Stop repeating earlier writes, because their idempotency keys may have expired."""
        self._retries.clear()

    async def check_retry(self, primary: Host) -> None:
        """Check that a repeated write returns no value except the one in its own request."""
        for body, headers in self._retries[-2:]:
            reply = await self.pair.request(primary, "POST", "/set", body, headers)
            assert "Idempotent-Replay" in reply.headers, reply
            assert find_markers(reply) == find_markers(body)
            reply = await self.pair.request(primary, "POST", "/set", body | {"value": 0}, headers)
            assert (reply.status, find_markers(reply)) == (422, [])

    async def check_export(self, observer: Caller) -> None:
        """Check the values that the commands `export` and `run` receive."""
        async with self.pair.client() as store:
            secrets = (await read_selection(store, [""])).folders[""]
        values = [bytes(secret.value) for secret in secrets]
        assert find_markers(values) == [m for key in KEYS for m in self.model.read(observer, key)]

    async def check_reads(self, node: Host, caller: Caller, token: str, is_primary: bool) -> None:
        """Check what each route of one node discloses to a valid token without a use limit."""
        model, key = self.model, self.random.choice(KEYS)

        async def expect(path: str, markers: list[str]) -> Reply:
            reply = await self.pair.request(node, "GET", path, token=token)
            assert reply.status in (200, 403, 404), (path, reply)
            assert find_markers(reply) == markers, (path, caller, reply)
            return reply

        retained = model.retained(key)
        number = self.random.choice([1, *(version.number for version in retained[-2:])])
        vault_paths = (_vault_path(key, endpoint) + "?" for endpoint in ("data", "subkeys"))
        for path in (f"/get?key={key}&", *vault_paths):
            await expect(path[:-1], model.read(caller, key))
            await expect(f"{path}version={number}", model.read(caller, key, number))
        if is_primary:
            await expect("/terraform/v", model.read(caller, "terraform/v"))
        await expect(_vault_path(key, "metadata"), [])
        history = (await expect(f"/history?key={key}", [])).json.get("versions", [])
        readable = [version.number for version in retained if model.discloses(caller, version)]
        assert [row["version"] for row in history if row["readable"]] == readable
        is_listed = any(map(model.is_readable, retained[-1:])) and model.allows(caller, "list", key)
        assert (await expect(f"/list?prefix={key}", [])).json["keys"] == [key] * is_listed
        await self._check_replay(node, caller, token, key)

    async def _check_replay(self, node: Host, caller: Caller, token: str, key: str) -> None:
        """Check the values and the audit entries of a watch that resumes from the first record."""
        path = f"/watch?prefix={key}"
        async with await self.pair.open(node, "GET", path, None, FROM_START, token=token) as stream:
            events = await stream.content.readuntil(b": keepalive")
        expected = [v for v in self.model.retained(key) if self.model.discloses(caller, v)]
        if b"event: lost\ndata: {}" in events:  # A snapshot has replaced the start of the log.
            expected = []
        assert find_markers(events) == [version.value for version in expected], caller
        audited = [
            disclosure
            for entry in self.pair.audit_entries(node)
            if entry.get("action") == "watch/values"
            and entry["request_id"] == stream.headers["X-Request-Id"]
            for disclosure in zip(
                entry["key"].split(), re.findall(r"\d+", entry["detail"]), strict=True
            )
        ]
        assert audited == [(key, str(version.number)) for version in expected]


def _vault_path(key: str, endpoint: str) -> str:
    return "/v1/" + key.replace("/", f"/{endpoint}/")
