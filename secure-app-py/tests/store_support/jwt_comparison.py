"""A comparison with the access model whose logins use JWTs instead of AppRoles."""

from typing import Any

from store_support.access_comparison import LOGIN_TTL_MS, Comparison, Step
from store_support.access_model import VERBS, Caller, Mount, Rule
from store_support.jwt_issuer import POD_ROLE, ROLE, pod_claims, signer
from store_support.simulated_pair import Reply

# In each pair, one name starts with the other, so a revocation by prefix would be noticed.
MOUNTS = ("ci", "ci2/prod")
JWT_ROLES = ("web", "web2")
SIGNING_KEYS = ("first", "second")
SUBJECTS = ("builder", "tester")


class JwtComparison(Comparison):
    """One run with mounts and JWT roles, and with policies that distinguish their keys."""

    patterns = ("*", "a/*", "tokens", "admin", "auth/*", "auth/ci/config", "auth/ci/role/web")
    keys = (
        *("a/x", "b", "tokens", "admin"),
        *("auth/ci/config", "auth/ci/role/web", "auth/ci/role/web2", "auth/ci2/prod/config"),
    )

    def step_weights(self) -> dict[Step, int]:
        return {
            self.enable_mount: 2,
            self.tune_mount: 2,
            self.disable_mount: 2,
            self.configure: 10,
            self.put_jwt_role: 14,
            self.delete_jwt_role: 3,
            self.revoke_logins: 3,
            self.read_entries: 6,
            self.log_in_with_jwt: 22,
            self.create_token: 8,
            self.revoke_token: 1,
            self.revoke_descendants: 1,
            self.adopt: 6,
            self.put_policy: 4,
            self.change_tokens_file: 10,
            self.advance_time: 1,
            self.open_watch: 2,
            self.restart: 1,
            self.fail_over: 1,
        }

    # Requests

    async def _send(self, caller: Caller, method: str, path: str, body: Any = None) -> Reply:
        reply = await self.pair.request(
            self.pair.nodes[self.primary], method, f"/v1/{path}", body, token=self.secrets[caller]
        )
        print("   ", caller, method, path, body, reply.status)
        self._use(caller)
        return reply

    async def _write(
        self, caller: Caller, is_allowed: bool, method: str, path: str, body: Any = None
    ) -> bool:
        """Send a write to Vault's API, check that it agrees with `is_allowed`, and return that."""
        reply = await self._send(caller, method, path, body)
        if is_allowed:
            assert reply.status in (200, 204), reply
        else:  # Like Vault, the store reports an escalation with status 400.
            assert reply.status == (400 if "more permissions" in str(reply.json) else 403), reply
        return is_allowed

    async def _write_mount(self, method: str, path: str, body: Any = None) -> bool:
        caller = self._random_caller()
        is_allowed = self.model.allows(caller, "admin", "admin")
        return await self._write(caller, is_allowed, method, path, body)

    # Random choices

    def _random_rules(self) -> list[Rule]:
        """Make many roles partial administrators, whose limits then show in the logins."""
        patterns = self.random.sample(self.patterns, 2)
        rules = [Rule(pattern, "admin") for pattern in patterns]
        rules += [Rule("*", verb) for verb in VERBS[:4] if self.random.random() < 0.6]
        return rules + super()._random_rules()

    async def _random_mount(self) -> Mount | None:
        if not self.model.mounts:
            await self.enable_mount()
        return self.random.choice(list(self.model.mounts.values()) or [None])

    def _usually(self, value: str | None, choices: tuple[str, ...]) -> str:
        return value if value and self.random.random() < 0.8 else self.random.choice(choices)

    def _random_role_name(self, mount: Mount) -> str:
        return self._usually(self.random.choice(list(mount.jwt_roles) or [None]), JWT_ROLES)

    # Steps for mounts

    async def enable_mount(self) -> None:
        if paths := [path for path in MOUNTS if path not in self.model.mounts]:
            mount = Mount(self.random.choice(paths), self.random.choice(("jwt", "kubernetes")))
            if await self._write_mount("POST", f"sys/auth/{mount.path}", {"type": mount.type}):
                self.model.mounts[mount.path] = mount

    async def tune_mount(self) -> None:
        if mount := await self._random_mount():
            table = self.random.choice(("sys/auth", "sys/mounts/auth"))
            body = {"description": f"text {self.random.randrange(100)}"}
            if await self._write_mount("POST", f"{table}/{mount.path}/tune", body):
                mount.description = body["description"]

    async def disable_mount(self) -> None:
        mount = await self._random_mount()
        if mount and await self._write_mount("DELETE", f"sys/auth/{mount.path}"):
            self.model.disable_mount(mount)
            empty, key = Mount(mount.path, mount.type), mount.trusted_key or SIGNING_KEYS[0]
            for name, jwt_role in mount.jwt_roles.items():
                await self._log_in(empty, name, key, jwt_role.subject)

    async def configure(self) -> None:
        if mount := await self._random_mount():
            caller, key = self._random_caller(), self.random.choice(SIGNING_KEYS)
            field = "jwt_validation_pubkeys" if mount.type == "jwt" else "pem_keys"
            is_allowed, body = self.model.may_configure(caller, mount), {field: [signer(key).pem]}
            if await self._write(caller, is_allowed, "POST", mount.config_key, body):
                self.model.configure(caller, mount, key)

    # Steps for JWT roles

    async def put_jwt_role(self) -> None:
        """Write a whole JWT role, or change only the binding of an existing one."""
        if not (mount := await self._random_mount()):
            return
        caller, choice = self._random_caller(), self.random.choice
        name, subject = choice(JWT_ROLES), choice(SUBJECTS)
        defaults, body = POD_ROLE, {"bound_service_account_names": subject}
        if mount.type == "jwt":
            defaults, body = ROLE, {"bound_subject": pod_claims(name=subject)["sub"]}
        if name in mount.jwt_roles and self.random.random() < 0.3:
            roles = mount.jwt_roles[name].roles
        else:
            roles = choice((self._random_roles(), self.model.roles(caller)))
            settings = {"token_policies": sorted(roles), "token_ttl": LOGIN_TTL_MS // 1000}
            body = defaults | settings | body
        is_allowed = self.model.may_put_jwt_role(caller, mount.role_key(name), roles)
        if await self._write(caller, is_allowed, "POST", mount.role_key(name), body):
            self.model.put_jwt_role(caller, mount, name, roles, subject)

    async def delete_jwt_role(self) -> None:
        if mount := await self._random_mount():
            caller, name = self._random_caller(), self._random_role_name(mount)
            is_allowed = self.model.allows(caller, "admin", mount.role_key(name))
            if await self._write(caller, is_allowed, "DELETE", mount.role_key(name)):
                self.model.delete_jwt_role(mount, name)

    async def revoke_logins(self) -> None:
        if (mount := await self._random_mount()) and mount.jwt_roles:
            caller, name = self._random_caller(), self.random.choice(list(mount.jwt_roles))
            is_allowed = self.model.allows(caller, "admin", "tokens")
            body = {"accessor": f"jwt:{mount.path}/{name}"}
            if await self._attempt(caller, is_allowed, "DELETE", "/tokens", body):
                self.model.revoke_children(mount.jwt_roles[name])

    # Steps for reads

    async def read_entries(self) -> None:
        if mount := await self._random_mount():
            for read in (
                self._list_mounts,
                self._read_mount,
                self._read_config,
                self._list_roles,
                self._read_role,
            ):
                await read(self._random_caller(), mount)

    async def _list_mounts(self, caller: Caller, _: Mount) -> None:
        path = self.random.choice(("sys/auth", "sys/internal/ui/mounts"))
        data = (await self._send(caller, "GET", path)).json["data"]
        mounts = [
            each for each in self.model.mounts.values() if self.model.sees_mount(caller, each)
        ]
        expected = {"approle/", "token/", *(f"{each.path}/" for each in mounts)}
        assert set(data.get("auth", data)) == expected

    async def _read_mount(self, caller: Caller, mount: Mount) -> None:
        path = self.random.choice(("sys/auth/{}", "sys/auth/{}/tune", "sys/mounts/auth/{}"))
        reply = await self._send(caller, "GET", path.format(mount.path))
        expected = (200, mount.description) if self.model.sees_mount(caller, mount) else (400, None)
        assert (reply.status, reply.json.get("description")) == expected

    async def _list_roles(self, caller: Caller, mount: Mount) -> None:
        reply = await self._send(caller, "GET", f"auth/{mount.path}/role?list=true")
        names = [
            name
            for name in sorted(mount.jwt_roles)
            if self.model.allows(caller, "admin", mount.role_key(name))
        ]
        expected = (200, {"keys": names}) if names else (404, None)
        assert (reply.status, reply.json.get("data")) == expected

    async def _read_config(self, caller: Caller, mount: Mount) -> None:
        if data := await self._read(caller, mount.config_key, mount.trusted_key is not None):
            (pem,) = data["jwt_validation_pubkeys" if mount.type == "jwt" else "pem_keys"]
            assert pem.strip() == signer(mount.trusted_key).pem.strip()

    async def _read_role(self, caller: Caller, mount: Mount) -> None:
        name = self._random_role_name(mount)
        if data := await self._read(caller, mount.role_key(name), name in mount.jwt_roles):
            assert set(data["token_policies"]) == mount.jwt_roles[name].roles

    async def _read(self, caller: Caller, key: str, exists: bool) -> Any:
        reply = await self._send(caller, "GET", key)
        status = 200 if exists else 404
        assert reply.status == (status if self.model.allows(caller, "admin", key) else 403), reply
        return reply.json.get("data")

    # Steps for logins

    async def log_in_with_jwt(self) -> None:
        if mount := await self._random_mount():
            name = self._random_role_name(mount)
            jwt_role = mount.jwt_roles.get(name)
            subject = self._usually(jwt_role and jwt_role.subject, SUBJECTS)
            await self._log_in(mount, name, self._usually(mount.trusted_key, SIGNING_KEYS), subject)

    async def _log_in(self, mount: Mount, name: str, key: str, subject: str) -> None:
        body = {"role": name, "jwt": signer(key).sign(**pod_claims(name=subject))}
        path = self.random.choice(("/login", f"/v1/auth/{mount.path}/login"))
        if path == "/login":
            body["mount"] = mount.path
        reply = await self.pair.request(self.pair.nodes[self.primary], "POST", path, body, token="")
        print("   ", path, mount.path, name, key, subject, reply.status)
        if not self.model.may_log_in_with_jwt(mount, name, key, subject):
            assert reply.status in (400, 401 if path == "/login" else 403), reply
            return
        assert reply.status == 200, reply
        auth = reply.json.get("auth")
        token = self.model.log_in_with_jwt(mount, name, LOGIN_TTL_MS)
        self._remember(token, {**auth, "token": auth["client_token"]} if auth else reply.json)
