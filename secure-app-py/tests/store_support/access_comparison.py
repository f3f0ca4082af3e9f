"""A seeded sequence of operations that runs against both the access model and a real pair."""

import asyncio
import hashlib
import json
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from itertools import product
from math import inf
from random import Random
from typing import Any

import aiohttp

from store_support.access_model import (
    VERBS,
    Caller,
    Files,
    Model,
    Roles,
    Rule,
    SecretId,
    StaticToken,
    Token,
    matches,
)
from store_support.simulated_pair import ADMIN_TOKEN, SimulatedPair
from store_support.value_comparison import ValueComparison, find_markers

# The test's own token. Its role is never changed, and it writes the keys that watches receive.
OBSERVER = StaticToken("observer", ADMIN_TOKEN)
NODES = (0, 1)
OBSERVER_POLICY = [Rule("*", verb) for verb in VERBS]
STATIC_NAMES = ("ops", "lead", "ana")
ROLES = ("admin", "user", "red", "blue", "green")
APPROLES = ("web", "ci")
PATTERNS = ("*", "*", "a/*", "a/x", "+/x", "tokens", "approles/*", "approles/web")
WATCHED_KEYS = ("a/x", "a/y", "b/x", "b")
MINUTE_MS = 60_000
LOGIN_TTL_MS = 90 * MINUTE_MS
MAX_WATCHES = 6

type Step = Callable[[], Awaitable[None]]


def _distinguishable_keys() -> list[str]:
    segments = ("a", "x", "tokens", "approles", "web", "other")
    keys = ("/".join(path) for depth in (3, 2, 1) for path in product(segments, repeat=depth))
    return list({tuple(matches(p, key) for p in PATTERNS): key for key in keys}.values())


def _encode_rules(rules: list[Rule]) -> list[dict[str, Any]]:
    return [
        {"pattern": pattern, "verbs": [verb], "effect": "allow" if allows else "deny"}
        for pattern, verb, allows in rules
    ]


def _finite(**fields: float) -> dict[str, float]:
    return {name: value for name, value in fields.items() if value != inf}


@dataclass
class Watch:
    """An open `GET /watch`."""

    node: int
    caller: Caller
    response: aiohttp.ClientResponse
    visible_keys: list[str]  # The watched keys that the caller could read at the last check.
    has_hidden_gap: bool = False  # Whether they have changed since the last `lost` event.

    async def next_write(self) -> tuple[str, list[str]] | None:
        """Return the key and the markers of the next new version, or None at the stream's end."""
        async for line in self.response.content:
            if line in (b"event: set\n", b"event: lost\n"):
                data = json.loads((await self.response.content.readline()).removeprefix(b"data: "))
                if data:
                    assert not self.has_hidden_gap, self.caller
                    return data["key"], find_markers(data)
                self.has_hidden_gap = False
        return None


class Comparison:
    """One run. Each step checks its own outcome, and then some tokens and all open watches."""

    patterns: tuple[str, ...] = PATTERNS
    keys = tuple(_distinguishable_keys())

    def __init__(self, pair: SimulatedPair, seed: int) -> None:
        self.pair, self.random = pair, Random(seed)
        self.primary = 0  # An index into `pair.nodes`, like every `node` in this module.
        self.clocks = pair.freeze_cluster_time()
        pair.expected_errors.append("cannot reload the")
        statics = {StaticToken(name, f"{name}-secret"): Roles(["admin"]) for name in STATIC_NAMES}
        policies = {role: self._random_rules() for role in ROLES[2:]}
        self.files = [
            Files(
                {OBSERVER: Roles(["observer"]), **statics},
                {"observer": OBSERVER_POLICY, **policies},
            )
            for _ in NODES
        ]
        self.model = Model(list(self.keys), self.files[0])
        self.secrets: dict[Caller, str] = {token: token.secret for token in statics}
        self.accessors: dict[Token, str] = {}
        self.credentials: dict[SecretId, dict[str, str]] = {}
        self.watches: list[Watch] = []
        self.values = ValueComparison(pair, self.model, self.random)

    def step_weights(self) -> dict[Step, int]:
        """Return the relative frequency of each step."""
        return {
            self.create_token: 16,
            self.revoke_token: 3,
            self.revoke_descendants: 1,
            self.adopt: 6,
            self.put_approle: 6,
            self.delete_approle: 1,
            self.create_secret_id: 7,
            self.destroy_secret_id: 1,
            self.log_in: 10,
            self.put_policy: 4,
            self.delete_policy: 3,
            self.change_tokens_file: 9,
            self.change_policies_file: 4,
            self.damage_files: 1,
            self.advance_time: 3,
            self.open_watch: 6,
            self.change_values: 8,
            self.restart: 1,
            self.fail_over: 1,
        }

    async def run(self, step_count: int) -> None:
        """Run the steps. The output lists them, and pytest shows it after a failure."""
        weights = self.step_weights()
        for node in NODES:
            self._write_files(node)
        await self.pair.start()
        for step in self.random.choices(list(weights), list(weights.values()), k=step_count):
            print(step.__name__)
            self._at(self.primary)
            await step()
            await self._check_watches()
            await self._check_tokens(self.random.choices(list(self.secrets), k=8))
        await self._check_tokens(list(self.secrets))

    # Checks

    def _at(self, node: int) -> Model:
        self.model.files = self.files[node]
        return self.model

    def _use(self, caller: Caller) -> None:
        if isinstance(caller, Token) and self.model.is_valid(caller):
            caller.uses_left -= 1

    async def _check_tokens(self, callers: list[Caller]) -> None:
        await asyncio.gather(*map(self._check_token, dict.fromkeys(callers)))

    async def _check_token(self, caller: Caller) -> None:
        is_limited = isinstance(caller, Token) and caller.uses_left != inf
        node = self.primary if is_limited else self.random.choice(NODES)
        model, key = self._at(node), self.random.choice(self.model.keys)
        verbs = None
        if model.is_valid(caller):
            verbs = [verb for verb in VERBS if model.allows(caller, verb, key)]
        self._use(caller)
        result = await self.pair.request(
            self.pair.nodes[node], "GET", f"/capabilities?key={key}", token=self.secrets[caller]
        )
        assert result.status in ((401, 429) if verbs is None else (200,)), (node, caller, result)
        assert result.json.get("verbs") == verbs, (node, caller, key, result)

    async def _check_watches(self) -> None:
        """Write the watched keys. An event that is not expected fails the next comparison."""
        ops = [{"op": "set", "key": key, "value": 1} for key in WATCHED_KEYS]
        await self._send_as_observer("/txn", {"ops": ops})
        for watch in list(self.watches):
            model = self._at(watch.node)
            if model.is_valid(watch.caller):
                keys = self._visible_keys(watch.caller)
                watch.has_hidden_gap |= keys != watch.visible_keys
                watch.visible_keys = keys
                for key in keys:
                    assert await watch.next_write() == (key, []), watch.caller
            else:
                await self._expect_end(watch)

    def _visible_keys(self, caller: Caller) -> list[str]:
        return [key for key in WATCHED_KEYS if self.model.allows(caller, "read", key)]

    async def _check_values(self) -> None:
        await self.values.check_retry(self.pair.nodes[self.primary])
        await self.values.check_export(OBSERVER)
        node = self.random.choice(NODES)
        self._at(node)
        caller = self._random_caller()
        if isinstance(caller, Token) and caller.uses_left != inf:
            caller = OBSERVER
        token = self.secrets.get(caller, OBSERVER.secret)
        await self.values.check_reads(self.pair.nodes[node], caller, token, node == self.primary)

    async def _expect_end(self, watch: Watch) -> None:
        self.watches.remove(watch)
        assert await watch.next_write() is None, watch.caller

    async def _send_as_observer(self, path: str, body: Any) -> None:
        result = await self.pair.request(
            self.pair.nodes[self.primary], "POST", path, body, token=OBSERVER.secret
        )
        assert (result.status, result.is_degraded) == (200, False), result

    async def _attempt(
        self, caller: Caller, is_allowed: bool, method: str, path: str, body: Any = None
    ) -> Any:
        """Send a request, and check that it is rejected unless `is_allowed`. Return its body."""
        result = await self.pair.request(
            self.pair.nodes[self.primary], method, path, body, token=self.secrets[caller]
        )
        print("   ", caller, method, path, body, result.status)
        assert result.status in ((200, 404) if is_allowed else (403,)), result
        self._use(caller)
        return result.json if is_allowed else None

    # Random choices

    def _random_caller(self) -> Caller:
        valid = [caller for caller in self.secrets if self.model.is_valid(caller)]
        admins = [caller for caller in valid if self.model.allows(caller, "admin", "tokens")]
        return self.random.choice(admins if admins and self.random.random() < 0.6 else valid)

    def _random_roles(self) -> Roles:
        return Roles(self.random.choices(ROLES, (6, 2, 2, 2, 2), k=self.random.choice((1, 1, 2))))

    def _random_rules(self) -> list[Rule]:
        verbs = ("read", "read", "delete", "destroy", "admin", "write")
        choice = self.random.choice
        return [
            Rule(choice(self.patterns), choice(verbs), self.random.random() < 0.75)
            for _ in range(self.random.randrange(8))
        ]

    def _random_limits(self) -> tuple[float, float]:
        """Return a TTL and a number of uses."""
        ttl_ms = self.random.choice((inf, inf, 30 * MINUTE_MS, 120 * MINUTE_MS))
        return ttl_ms, self.random.choice((inf, inf, inf, inf, 3))

    # Steps for tokens

    def _remember(self, token: Token, body: dict[str, Any]) -> None:
        self.secrets[token], self.accessors[token] = body["token"], body["accessor"]

    async def create_token(self) -> None:
        model, caller = self.model, self._random_caller()
        roles = self.random.choice((self._random_roles(), model.roles(caller)))
        ttl_ms, uses = self._random_limits()
        path = self.random.choice(("/tokens", "/tokens/self/children"))
        is_allowed = model.may_create_child(caller, roles) and (
            path != "/tokens" or model.allows(caller, "admin", "tokens")
        )
        body = {"roles": sorted(roles), **_finite(ttl_ms=ttl_ms, uses=uses)}
        if created := await self._attempt(caller, is_allowed, "POST", path, body):
            self._remember(model.create_child(caller, roles, ttl_ms, uses), created)

    async def revoke_token(self) -> None:
        if tokens := list(filter(self.model.is_valid, self.model.tokens)):
            caller, token = self._random_caller(), self.random.choice(tokens)
            is_allowed = self.model.may_revoke(caller, token)
            body = {"accessor": self.accessors[token]}
            if await self._attempt(caller, is_allowed, "DELETE", "/tokens", body):
                token.is_revoked = True

    async def revoke_descendants(self) -> None:
        parents = {f"file:{name}": name for name in STATIC_NAMES}
        parents |= {f"approle:{name}": each for name, each in self.model.approles.items()}
        caller, accessor = self._random_caller(), self.random.choice(list(parents))
        is_allowed = self.model.allows(caller, "admin", "tokens")
        if await self._attempt(caller, is_allowed, "DELETE", "/tokens", {"accessor": accessor}):
            self.model.revoke_children(parents[accessor])

    async def adopt(self) -> None:
        model = self.model
        statics = [token for token in model.files.tokens if token != OBSERVER]
        caller = self.random.choice([*statics, self._random_caller()])
        name = self.random.choice([n for n in STATIC_NAMES if n != getattr(caller, "name", "")])
        if model.files.find_token(name) is None:
            return  # A removed token cannot be adopted, whatever the caller's permissions.
        is_allowed, body = model.may_adopt(caller, name), {"accessor": f"file:{name}"}
        if await self._attempt(caller, is_allowed, "POST", "/tokens/adopt", body):
            permissions = self._permissions()
            model.adopt(caller, name)
            assert self._permissions() <= permissions, "the model's adoption added a permission"
            await self.pair.until_ready()
            await self._check_tokens(list(self.secrets))

    def _permissions(self) -> set[tuple[Token, str, str]]:
        cases = product(self.model.tokens, ("read", "write"), WATCHED_KEYS[:2])
        return {case for case in cases if self.model.allows(*case)}

    # Steps for AppRoles

    async def put_approle(self) -> None:
        caller, roles = self._random_caller(), self._random_roles()
        name = self.random.choice(APPROLES)
        body = {"roles": sorted(roles), "token_ttl_ms": LOGIN_TTL_MS}
        is_allowed = self.model.may_manage(caller, name, roles)
        if await self._attempt(caller, is_allowed, "PUT", f"/approles/{name}", body):
            self.model.put_approle(caller, name, roles)

    async def delete_approle(self) -> None:
        if self.model.approles:
            caller, name = self._random_caller(), self.random.choice(list(self.model.approles))
            is_allowed = self.model.allows(caller, "admin", f"approles/{name}")
            if await self._attempt(caller, is_allowed, "DELETE", f"/approles/{name}"):
                self.model.delete_approle(name)

    async def create_secret_id(self) -> None:
        model = self.model
        if not model.approles:
            await self.put_approle()
            return
        caller, approle = self._random_caller(), self.random.choice(list(model.approles.values()))
        if model.has_ended(approle.origin):
            await self.put_approle()
            return
        ttl_ms, uses = self._random_limits()[0], self.random.choice((inf, 1, 2, 3))
        is_allowed = model.may_manage(caller, approle.name, approle.roles)
        path, body = f"/approles/{approle.name}/secret-ids", _finite(ttl_ms=ttl_ms, uses=uses)
        if created := await self._attempt(caller, is_allowed, "POST", path, body):
            secret_id = SecretId(approle, model.inheritance(caller), model.now_ms + ttl_ms, uses)
            model.secret_ids.append(secret_id)
            self.credentials[secret_id] = created

    async def destroy_secret_id(self) -> None:
        if secret_ids := list(filter(self.model.is_stored, self.model.secret_ids)):
            caller, secret_id = self._random_caller(), self.random.choice(secret_ids)
            key = f"approles/{secret_id.approle.name}"
            is_allowed = self.model.allows(caller, "admin", key)
            body = {"accessor": self.credentials[secret_id]["accessor"]}
            if await self._attempt(caller, is_allowed, "DELETE", f"/{key}/secret-ids", body):
                secret_id.uses_left = 0

    async def log_in(self) -> None:
        if not self.model.secret_ids:
            await self.create_secret_id()
            return
        secret_id = self.random.choice(self.model.secret_ids[-5:])
        body = {name: self.credentials[secret_id][name] for name in ("role_id", "secret_id")}
        result = await self.pair.request(
            self.pair.nodes[self.primary], "POST", "/login", body, token=""
        )
        if self.model.may_log_in(secret_id):
            assert result.status == 200, (secret_id, result)
            self._remember(self.model.log_in(secret_id, LOGIN_TTL_MS), result.json)
        else:
            assert result.status in (401, 429), (secret_id, result)

    # Steps for policies and files

    async def put_policy(self) -> None:
        caller, rules = self._random_caller(), self._random_rules()
        # A change to the caller's own role could be rejected for locking the caller out.
        if roles := [role for role in ROLES[1:] if role not in self.model.roles(caller)]:
            role, body = self.random.choice(roles), {"rules": _encode_rules(rules)}
            is_allowed = self.model.allows(caller, "admin", "policies")
            if await self._attempt(caller, is_allowed, "PUT", f"/policies/{role}", body):
                self.model.stored_policies[role] = rules

    async def delete_policy(self) -> None:
        caller, stored = self._random_caller(), self.model.stored_policies
        if roles := [role for role in stored if role not in self.model.roles(caller)]:
            role = self.random.choice(roles)
            is_allowed = self.model.allows(caller, "admin", "policies")
            if await self._attempt(caller, is_allowed, "DELETE", f"/policies/{role}"):
                del stored[role]

    def _write_files(self, node: int) -> None:
        files, host = self.files[node], self.pair.nodes[node]
        tokens = [
            {
                "name": token.name,
                "roles": sorted(roles),
                "sha256": hashlib.sha256(token.secret.encode()).hexdigest(),
            }
            for token, roles in files.tokens.items()
        ]
        policies = {role: _encode_rules(rules) for role, rules in files.policies.items()}
        for name, content in (("tokens", tokens), ("policies", policies)):
            self.pair.write_file(host, f"{name}.json", json.dumps(content))
        host.send_sighup()

    def _random_nodes(self) -> tuple[int, ...]:
        return self.random.choice((NODES, NODES, NODES, (0,), (1,)))

    async def change_tokens_file(self) -> None:
        """Change a token's roles or secret, or remove it. The last name is never removed."""
        name, roles = self.random.choice(STATIC_NAMES), self._random_roles()
        token = StaticToken(name, f"{name}-{self.random.choice(('secret', 'secret', 'other'))}")
        is_removed = name != STATIC_NAMES[-1] and self.random.random() < 0.25
        self.secrets[token] = token.secret
        for node in self._random_nodes():
            files = self._at(node).files
            permissions = self._permissions()
            files.tokens = {old: each for old, each in files.tokens.items() if old.name != name}
            if not is_removed:
                files.tokens[token] = roles
            self._write_files(node)
            if is_removed:
                assert self._permissions() <= permissions, "the model's removal added a permission"

    async def change_policies_file(self) -> None:
        role, rules = self.random.choice(ROLES[1:]), self._random_rules()
        for node in self._random_nodes():
            self.files[node].policies[role] = rules
            if not rules:
                del self.files[node].policies[role]
            self._write_files(node)

    async def damage_files(self) -> None:
        node = self.random.choice(NODES)
        for name in ("tokens", "policies"):
            self.pair.write_file(self.pair.nodes[node], f"{name}.json", "[{")
        self.pair.nodes[node].send_sighup()
        await self._check_tokens(list(self.secrets))
        self._write_files(node)

    # Steps for values, time, streams and nodes

    async def change_values(self) -> None:
        for _ in range(4):
            versions = await self.values.change(self.pair.nodes[self.primary])
            for watch, version in product(self.watches, versions):
                if self._at(watch.node).allows(watch.caller, "read", version.key):
                    markers = [version.value] if self.model.is_readable(version) else []
                    assert await watch.next_write() == (version.key, markers), watch.caller
        await self._check_values()

    async def advance_time(self) -> None:
        self.model.now_ms += self.random.choice((10, 30, 30, 60, 1440)) * MINUTE_MS
        self.clocks.elapsed_ms = self.model.now_ms
        await self._check_tokens(list(self.secrets))
        # An idle stream does not notice the jump. A new token makes the nodes check all streams.
        await self._send_as_observer("/tokens", {"roles": ["user"], "ttl_ms": 1})
        self.values.forget_retries()
        await self._check_values()

    async def open_watch(self) -> None:
        node = self.random.choice(NODES)
        self._at(node)
        caller = self._random_caller()
        if isinstance(caller, StaticToken) or caller.uses_left == inf:
            response = await self.pair.open(
                self.pair.nodes[node], "GET", "/watch?prefix=", token=self.secrets[caller]
            )
            assert response.status == 200
            await response.content.readuntil(b": connected\n\n")
            self.watches.append(Watch(node, caller, response, self._visible_keys(caller)))
        if len(self.watches) > MAX_WATCHES:
            self.watches.pop(0).response.close()

    async def _stop(self, *nodes: int) -> None:
        watches = [watch for watch in self.watches if watch.node in nodes]
        for watch in watches:  # A running node must not have reset or ended the stream.
            assert watch.response.content.exception() is None
            assert not watch.response.content.is_eof()
        await self.pair.stop(*(self.pair.nodes[node] for node in nodes))
        for watch in watches:
            # The simulated network resets a connection if its process exits with data in flight.
            with suppress(aiohttp.ClientPayloadError):
                await self._expect_end(watch)

    async def restart(self) -> None:
        nodes = self._random_nodes()
        await self._stop(*nodes)
        await self.pair.start()
        await self._check_tokens(list(self.secrets))

    async def fail_over(self) -> None:
        """Stop the primary, promote the replica, and let the old primary rejoin."""
        await self._stop(self.primary)
        self.primary = 1 - self.primary
        assert (await self.pair.promote(self.pair.nodes[self.primary])).status == 200
        await self.pair.start()
        await self._check_tokens(list(self.secrets))
