"""Seeded sequences of Vault API calls, which can be sent to any server.

Tokens, accessors and secret IDs differ between servers. A call therefore refers to them by
placeholders such as `$token2`, which stands for the third token that the server has returned.
"""

import random
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

ROLES = ("reader", "writer")


@dataclass(frozen=True)
class Call:
    """A request, with its path below `/v1/`. By default, the administrator sends it."""

    method: str
    path: str
    body: Any = None
    token: str = "$token0"


class CallGenerator:
    """A source of random calls, whose names do not collide with those of other seeds."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._choose = self._random.choice
        self._folder = f"seed{seed}"
        self._mount = f"team{seed}/prod"
        self._approles = [f"web{seed}", f"job{seed}"]
        # These never change, because Vault would apply a change to the renewal of existing tokens.
        self._token_lifetimes = self._some(token_ttl=["1h", "90m"], token_max_ttl=["2h", "8h"])

    def generate(self, count: int) -> Iterator[Call]:
        """Yield the calls that prepare a sequence, followed by `count` random calls."""
        yield Call("POST", f"sys/mounts/{self._mount}", {"type": "kv", "options": {"version": "2"}})
        yield Call("POST", "secret/config", {"max_versions": 20})  # The store's fixed setting.
        for role in ROLES:
            yield Call("POST", "auth/token/create", {"policies": [role], "ttl": "100h"})
        kinds = [self._kv_call] * 6 + [self._token_call] * 2 + [self._approle_call] * 2
        for _ in range(count):
            yield self._choose([*kinds, self._system_call])()

    def _some(self, **choices: list[Any]) -> dict[str, Any]:
        """Return a random subset of the fields, each with one of its values."""
        return {
            name: self._choose(values)
            for name, values in choices.items()
            if self._random.random() < 0.5
        }

    def _kv_call(self) -> Call:
        choose = self._choose
        mount, folder = choose(["secret", "secret", self._mount]), self._folder
        path = f"{folder}/{choose(['a', 'a', 'b', 'a/c', 'd/e/f'])}"
        data = self._some(
            user=["ana", "", None], port=[1, 2.5], tls=[{"on": True}, {"ca": None}, []]
        )
        write = {"data": data, **self._some(options=[{}, {"cas": 0}, {"cas": 1}, {"cas": 2}])}
        versions = {"versions": self._random.sample(range(1, 6), choose([0, 1, 1, 2]))}
        settings = self._some(
            # Vault ignores a key's limit if the mount has a higher one.
            max_versions=[0] if mount == "secret" else [2, 3, 10],
            cas_required=[False, False, True],
            # Vault restarts this period when a version is undeleted, so `b` never is.
            delete_version_after=["0s", "100h" if path.endswith("/b") else "0s"],
            custom_metadata=[{"owner": "ops"}, {"a": "1", "b": "2"}, {}],
        )
        method, endpoint, body = choose(
            [
                *[("POST", f"data/{path}", write)] * 5,
                *[("GET", f"data/{path}", None), ("GET", f"metadata/{path}", None)] * 2,
                ("POST", f"data/{path}", {}),
                ("PATCH", f"data/{path}", write),
                ("GET", f"data/{path}?version={choose([0, 1, 2, 3, 9])}", None),
                ("GET", f"subkeys/{path}?depth={choose([0, 1])}", None),
                ("DELETE", f"data/{path}", None),
                ("POST", f"delete/{path}", versions),
                ("POST", f"undelete/{folder}/a", versions),
                ("POST", f"destroy/{path}", versions),
                ("POST", f"metadata/{path}", settings),
                ("PATCH", f"metadata/{path}", settings),
                ("DELETE", f"metadata/{path}", None),
                ("GET", f"metadata/{folder}/{choose(['', 'a', 'd/', 'none'])}?list=true", None),
            ]
        )
        token = choose(["$token0"] * 6 + ["$token1", "$token2", "invalid"])
        if (
            token == "$token2"
            and endpoint.startswith("metadata/")
            and (body is not None or "list" in endpoint)
        ):
            token = "$token0"  # The store's verbs do not map to these capabilities one to one.
        return Call(method, f"{mount}/{endpoint}", body, token)

    def _token_call(self) -> Call:
        choose = self._choose
        number = self._random.randrange(3, 9)  # The first three tokens are never revoked.
        token, accessor = f"$token{number}", f"$accessor{number}"
        create = {
            "policies": [choose(ROLES)],
            **self._some(
                ttl=["1h", 7200, "1000h"],
                explicit_max_ttl=["3h", "0s"],
                period=["2h", "0s", ""],
                renewable=[True, False],
                num_uses=[0, 0, 50],
                display_name=["ci"],
                meta=[{"job": "7"}],
            ),
        }
        # Without an increment, Vault repeats the previous one, whereas the store uses the token's
        # original TTL. The two agree as long as a token is always renewed in the same way.
        increment = choose(
            [{"increment": "30m"}, {"increment": "5h"}] if number % 2 else [{}, {"increment": 0}]
        )
        return choose(
            [
                *[Call("POST", "auth/token/create", create)] * 3,
                Call("POST", "auth/token/create", {"policies": ["writer"]}, "$token1"),
                Call("POST", "auth/token/create", {"ttl": "1h"}, "$token1"),
                Call("POST", "auth/token/create", choose([{"ttl": "soon"}, {"num_uses": -1}])),
                *[Call("GET", "auth/token/lookup-self", None, token)] * 2,
                *[Call("POST", "auth/token/renew-self", increment, token)] * 2,
                Call("POST", "auth/token/revoke-self", None, token),
                Call("POST", "auth/token/lookup", {"token": token}, choose(["$token0", "$token1"])),
                Call("POST", "auth/token/lookup-accessor", {"accessor": accessor}),
                Call("POST", "auth/token/renew", {"token": token, **increment}),
                Call("POST", "auth/token/renew-accessor", {"accessor": accessor, **increment}),
                Call("POST", "auth/token/revoke", {"token": token}),
                Call("POST", "auth/token/revoke-accessor", {"accessor": accessor}),
            ]
        )

    def _approle_call(self) -> Call:
        choose = self._choose
        name = choose(self._approles)
        role = f"auth/approle/role/{name}"
        number = self._random.randrange(4)
        secret_id = {"secret_id": f"$secret_id{number}"}
        accessor = {"secret_id_accessor": f"$secret_id_accessor{number}"}
        settings = {
            "role_id": f"id-of-{name}",
            "token_policies": choose(["reader", ["reader", "writer"]]),
            **self._token_lifetimes,
            **self._some(
                secret_id_ttl=["10h", 0],
                secret_id_num_uses=[0, 2],
            ),
        }
        limits = self._some(metadata=['{"host": "a"}'], num_uses=[1, 3], ttl=["5h", "20h"])
        return choose(
            [
                *[Call("POST", role, settings), Call("POST", f"{role}/secret-id", limits)] * 2,
                *[Call("POST", "auth/approle/login", {"role_id": f"id-of-{name}", **secret_id}, "")]
                * 3,
                Call("GET", role, None, choose(["$token0", "$token1"])),
                Call("GET", f"{role}/role-id"),
                Call("GET", f"{role}/secret-id?list=true"),
                Call("POST", f"{role}/secret-id/{choose(['lookup', 'destroy'])}", secret_id),
                Call(
                    "POST", f"{role}/secret-id-accessor/{choose(['lookup', 'destroy'])}", accessor
                ),
            ]
        )

    def _system_call(self) -> Call:
        choose, mount = self._choose, self._mount
        spare = f"spare-{self._folder}"
        paths = {"paths": [f"secret/{choose(['data', 'subkeys', 'destroy'])}/a"]}
        return choose(
            [
                Call(
                    "POST",
                    f"sys/mounts/{choose([spare, mount, f'{mount}/sub'])}",
                    {"type": "kv-v2"},
                ),
                Call("POST", f"sys/mounts/{spare}", {"type": "kv-v2"}, "$token2"),
                Call("DELETE", f"sys/mounts/{spare}"),
                Call("GET", f"sys/mounts/{mount}"),
                Call("GET", f"sys/internal/ui/mounts/{choose(['secret', mount])}/a/b"),
                Call("GET", "sys/mounts"),
                Call("GET", "secret/config"),
                Call("GET", f"sys/health?activecode={choose([200, 299, 'x'])}"),
                Call("POST", "sys/capabilities-self", paths, choose(["$token1", "$token2"])),
            ]
        )
