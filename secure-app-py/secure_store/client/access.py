"""The client's methods for logging in, and for tokens, policies and AppRoles."""

import os
from collections.abc import Collection, Mapping, Sequence
from typing import Any
from urllib.parse import quote

import msgspec

from secure_store.client._jwt_file import find_regular_file, read_jwt
from secure_store.client.encoding import Rows, encode_fields, to_rows
from secure_store.client.errors import Unauthenticated, invalid_argument
from secure_store.client.models import Adopted, NewSecretId, NewToken, Written
from secure_store.client.response import NodeResponse
from secure_store.client.session import Session
from secure_store.vendor.nodekit.client.arguments import (
    Duration,
    merge_milliseconds,
    to_milliseconds,
)
from secure_store.vendor.nodekit.client.messages import build_target


class AccessMethods:
    """The part of `SecureClient` that manages credentials and policies."""

    _session: Session

    # The client's own token

    async def login(self, role_id: str, secret_id: str) -> NewToken:
        """Log in with an AppRole, and use the new token for all further requests.

        Call `renew_self` before the token expires, or log in again. If the client has to retry the
        login, that can issue a second token, and counts as another use of the secret ID.

        Args:
            role_id: The AppRole's role ID.
            secret_id: One of the AppRole's secret IDs.

        Returns:
            The new token.

        Raises:
            Unauthenticated: The credentials are wrong, expired or used up.
        """
        token = await self._request_token(role_id=role_id, secret_id=secret_id)
        self._session.set_token(token.token)
        return token

    async def login_jwt(
        self,
        role: str | None = None,
        *,
        jwt_file: str | os.PathLike[str] | None = None,
        jwt: str | None = None,
        mount: str = "jwt",
    ) -> NewToken:
        """Log in with the JWT of a CI job or a pod, and use the new token for all further requests.

        With `jwt_file`, the login lasts until `revoke_self` or another login. Whenever the token
        has expired or was revoked, the client reads the file and logs in again, and its calls and
        watches continue. If that login fails, they raise `Unauthenticated` or `Unavailable`, and a
        later call tries again. The client sends a refused JWT at most once per second.

        Child tokens and idempotency keys belong to one token, and end with it. If a token ends
        while the outcome of a write is unknown, the write raises `Unauthenticated` with `definite`
        set to false. So does the first call that repeats an `idempotency_key` of an ended token,
        and a further call applies the write again. The client detects such a repetition only among
        its latest 10,000 keys.

        With `jwt` or a pipe, call `renew_self` before the token expires, or log in again.

        Args:
            role: The name of the JWT role. The default is the mount's `default_role`.
            jwt_file: The file that contains the JWT. Each login reads it again, because Kubernetes
                replaces a pod's JWT before it expires.
            jwt: The JWT itself, as an alternative to `jwt_file`.
            mount: The path of the login method, such as `kubernetes`.

        Returns:
            The new token.

        Raises:
            Unauthenticated: The JWT was rejected. The message states why.
            Refused: The mount or the role does not exist.
            OSError: The file cannot be read.
            ValueError: `jwt_file` is a JWT, or names a file that does not contain text.
            InvalidArgument: Both or neither of `jwt_file` and `jwt` were given.
        """
        if (jwt_file is None) == (jwt is None):
            raise invalid_argument("pass either jwt_file or jwt")

        async def request_token(text: str | None) -> NewToken:
            return await self._request_token(jwt=text, role=role, mount=mount)

        file = None if jwt_file is None else find_regular_file(jwt_file)
        token = await request_token(jwt if jwt_file is None else read_jwt(jwt_file))
        if file is None:
            self._session.set_token(token.token)
        else:
            self._session.remember_login(file, request_token, token)
        return token

    async def _request_token(self, **credentials: str | None) -> NewToken:
        return _to_new_token(await self._mutate("POST", "/login", encode_fields(**credentials)))

    async def renew_self(self, *, ttl: Duration | None = None) -> int | None:
        """Extend the lifetime of the client's token, as far as its limits allow.

        After `login_jwt`, this renews the token that `login_jwt` returned, even if the client has
        since replaced that token for its other calls. The request is not retried if its outcome is
        unknown, because a late copy would undo a later renewal.

        Args:
            ttl: The new lifetime from now, in seconds or as a `timedelta`. The default is the
                token's original lifetime.

        Returns:
            The new expiry time in UTC milliseconds, or None if the token never expires.

        Raises:
            Unauthenticated: The token has expired or was revoked.
            Refused: The token is not renewable.
        """
        body = encode_fields(**_durations(ttl=ttl))
        response = await self._mutate("POST", "/tokens/self/renew", body, repeatable=False)
        expires_ms: int | None = response.body["expires_ms"]
        return expires_ms

    async def revoke_self(self) -> Written:
        """Revoke the client's token and all of its descendants.

        This also ends a login from a JWT file, even if its latest token has already expired.

        Returns:
            The result. If it is `degraded`, the replica has not applied the revocation yet.

        Raises:
            Refused: The token is a static token from the tokens file.
        """
        if (login := self._session.login) is not None:
            self._session.set_token(login.token)
        try:
            return Written(None, (await self._mutate("DELETE", "/tokens/self", None)).degraded)
        except Unauthenticated:
            if login is None:
                raise
            return Written(None, degraded=False)

    async def create_child_token(
        self,
        roles: str | Sequence[str] | None = None,
        *,
        ttl: Duration | None = None,
        max_ttl: Duration | None = None,
        renewable: bool = False,
        uses: int | None = None,
        name: str = "",
    ) -> NewToken:
        """Create a child of the client's token. Unlike `create_token`, this needs no permission.

        The child expires or is revoked together with its parent. The request is not retried if its
        outcome is unknown.

        Args:
            roles: The child's roles, which must not grant more than the client's token has. The
                default is the roles of that token.
            ttl: The lifetime, in seconds or as a `timedelta`.
            max_ttl: The longest total lifetime, including renewals.
            renewable: Whether the child may renew itself. This requires `ttl`.
            uses: Maximum number of requests that the child may make.
            name: A label for the token list and the audit log.

        Returns:
            The new token.
        """
        body = encode_fields(
            roles=None if roles is None else _role_list(roles),
            renewable=renewable,
            uses=uses,
            name=name,
            **_durations(ttl=ttl, max_ttl=max_ttl),
        )
        response = await self._mutate("POST", "/tokens/self/children", body, repeatable=False)
        return _to_new_token(response)

    async def capabilities(self, key: str) -> Sequence[str]:
        """List what the client's token may do with a key.

        Args:
            key: The key, which need not exist.

        Returns:
            The allowed verbs, such as `read` and `write`.
        """
        verbs: list[str] = (await self._read("/capabilities", {"key": key})).body["verbs"]
        return verbs

    # Other tokens

    async def create_token(
        self,
        roles: str | Sequence[str],
        *,
        ttl: Duration | None = None,
        ttl_ms: int | None = None,
        uses: int | None = None,
        name: str = "",
        renewable: bool = False,
        max_ttl: Duration | None = None,
    ) -> NewToken:
        """Create a child of the client's token.

        This request is not retried if its outcome is unknown. In that case, a token may exist whose
        secret was never delivered.

        Args:
            roles: The new token's roles. They must not grant more than the client's token has.
            ttl: Lifetime in seconds or as a `timedelta`. A token never outlives its parent.
            ttl_ms: The same in milliseconds.
            uses: Maximum number of requests that the token may make.
            name: A label for the token list and the audit log.
            renewable: Whether the token may extend its lifetime with `renew_self`.
            max_ttl: The longest total lifetime, including renewals. The default is no limit.

        Returns:
            The new token.
        """
        ttl_ms = merge_milliseconds("ttl", ttl, ttl_ms)
        body = encode_fields(
            roles=_role_list(roles),
            name=name,
            ttl_ms=ttl_ms,
            uses=uses,
            renewable=renewable or None,
            max_ttl_ms=merge_milliseconds("max_ttl", max_ttl, None),
        )
        response = await self._mutate("POST", "/tokens", body, repeatable=False)
        return _to_new_token(response)

    async def tokens(self) -> Rows:
        """List all tokens.

        Returns:
            One dictionary per token, with its accessor and metadata but not its secret.
        """
        rows: Rows = (await self._read("/tokens", {})).body["tokens"]
        return rows

    async def revoke_token(self, accessor: str, *, idempotency_key: str | None = None) -> Written:
        """Revoke a token and all of its descendants.

        Args:
            accessor: The token's accessor.
            idempotency_key: Lets a later call repeat this write without applying it twice. It is
                valid for 24 hours, with the same token. By default, each call generates its own.

        Returns:
            The result. If it is `degraded`, the replica has not applied the revocation yet.

        Raises:
            NotFound: The token does not exist.
        """
        body = encode_fields(accessor=accessor)
        response = await self._mutate("DELETE", "/tokens", body, idempotency_key=idempotency_key)
        return Written(None, response.degraded, tuple(response.body.get("warnings", ())))

    async def adopt_tokens(self, accessor: str) -> Adopted:
        """Adopt the tokens, AppRoles, secret IDs, JWT roles and mounts of another static token.

        They then no longer depend on that token, so it can be retired. The client's own token must
        be a static token that is allowed to create all of them. The request is not retried if its
        outcome is unknown. If the call fails, some entries may remain, so repeat it.

        Args:
            accessor: The name of the other static token, such as `file:ops`.

        Returns:
            How many tokens and AppRoles were adopted.

        Raises:
            Forbidden: The client's token is not static, or lacks a permission.
            Conflict: The other token has no roles, or is not in the tokens file.
        """
        body = encode_fields(accessor=accessor)
        tokens = approles = jwt_entries = 0
        limits: set[str] = set()
        while True:
            response = await self._mutate("POST", "/tokens/adopt", body, repeatable=False)
            tokens += response.body["tokens"]
            approles += response.body["approles"]
            jwt_entries += response.body.get("jwt_entries", 0)
            limits.update(response.body["limited_by"])
            if not response.body["more"]:
                return Adopted(
                    tokens, approles, response.degraded, tuple(sorted(limits)), jwt_entries
                )

    # Policies

    async def policies(self) -> dict[str, Rows]:
        """Read all policies.

        Returns:
            The rules of each role.
        """
        roles: dict[str, Rows] = (await self._read("/policies", {})).body["roles"]
        return roles

    async def policy(self, role: str) -> Rows:
        """Read the policy of one role.

        Args:
            role: The name of the role.

        Returns:
            The role's rules.

        Raises:
            NotFound: The role does not exist.
        """
        rules: Rows = (await self._read(_policy_path(role), {})).body["rules"]
        return rules

    async def put_policy(
        self, role: str, rules: Sequence[Mapping[str, Any]], *, idempotency_key: str | None = None
    ) -> Written:
        """Replace the rules of a role, creating the role if necessary.

        Args:
            role: The name of the role.
            rules: The rules. Each has a `pattern`, `verbs` and an optional `effect`.
            idempotency_key: Lets a later call repeat this write without applying it twice. It is
                valid for 24 hours, with the same token. By default, each call generates its own.

        Returns:
            The result of the write. Its `warnings` report rules without effect and access that
            grows.

        Raises:
            Conflict: The change would remove the client's own access to policies.
        """
        body = {"rules": to_rows(rules, "rules")}
        path = _policy_path(role)
        response = await self._mutate(
            "PUT", path, body, keys=(path,), idempotency_key=idempotency_key
        )
        return Written(None, response.degraded, tuple(response.body.get("warnings", ())))

    async def delete_policy(self, role: str, *, idempotency_key: str | None = None) -> Written:
        """Delete the policy that `put_policy` has stored.

        The role then has its rules from the policies file or its built-in rules. If it has neither,
        it no longer exists, so it neither grants nor denies anything.

        Args:
            role: The name of the role.
            idempotency_key: As for `put_policy`.

        Returns:
            The result of the write. Its `warnings` report access that grows.

        Raises:
            NotFound: The role has no stored policy.
            Conflict: The deletion would remove the client's own access to policies.
        """
        path = _policy_path(role)
        response = await self._mutate(
            "DELETE", path, {}, keys=(path,), idempotency_key=idempotency_key
        )
        return Written(None, response.degraded, tuple(response.body.get("warnings", ())))

    async def check_policy(self, role: str, verb: str, key: str) -> dict[str, Any]:
        """Test whether a role allows an operation, without performing it.

        Args:
            role: The name of the role.
            verb: The operation, such as `read` or `write`.
            key: The key.

        Returns:
            A dictionary with `allowed` and the deciding `rule`, which is None if no rule matches.

        Raises:
            NotFound: The role does not exist.
        """
        path = f"{_policy_path(role)}/check"
        return dict((await self._read(path, {"verb": verb, "key": key})).body)

    # AppRoles

    async def put_approle(
        self,
        name: str,
        roles: str | Sequence[str],
        *,
        token_ttl: Duration | None = None,
        token_max_ttl: Duration | None = None,
        token_period: Duration | None = None,
        token_uses: int | None = None,
        secret_id_ttl: Duration | None = None,
        secret_id_uses: int | None = None,
    ) -> dict[str, Any]:
        """Create an AppRole, or replace its settings. Durations are seconds or a `timedelta`.

        The request is not retried if its outcome is unknown, because a late copy would undo later
        changes.

        Args:
            name: The name of the AppRole.
            roles: The roles of its tokens. They must not grant more than the client's token has.
            token_ttl: The lifetime of a token after a login or a renewal. The default is one hour.
            token_max_ttl: The longest total lifetime of a token. The default is 32 days.
            token_period: If set, tokens have this lifetime and can be renewed without limit.
            token_uses: Maximum number of requests per token.
            secret_id_ttl: The lifetime of a secret ID. By default, it never expires.
            secret_id_uses: Maximum number of logins per secret ID.

        Returns:
            The AppRole's settings and its `role_id`.
        """
        durations = _durations(
            token_ttl=token_ttl,
            token_max_ttl=token_max_ttl,
            token_period=token_period,
            secret_id_ttl=secret_id_ttl,
        )
        body = encode_fields(
            roles=_role_list(roles),
            token_uses=token_uses,
            secret_id_uses=secret_id_uses,
            **durations,
        )
        path = _approle_path(name)
        return (await self._mutate("PUT", path, body, keys=(path,), repeatable=False)).body

    async def approle(self, name: str) -> dict[str, Any]:
        """Read an AppRole.

        Args:
            name: The name of the AppRole.

        Returns:
            The AppRole's settings and its `role_id`.

        Raises:
            NotFound: The AppRole does not exist.
        """
        return (await self._read(_approle_path(name), {})).body

    async def approles(self) -> Sequence[str]:
        """List the AppRoles that the client's token may administer.

        Returns:
            Their names, in sorted order.
        """
        names: list[str] = (await self._read("/approles", {})).body["approles"]
        return names

    async def delete_approle(self, name: str) -> Written:
        """Remove an AppRole with its secret IDs, and revoke all tokens from its logins.

        Args:
            name: The name of the AppRole.

        Returns:
            The result. If it is `degraded`, the replica has not applied the removal yet.

        Raises:
            NotFound: The AppRole does not exist.
        """
        path = _approle_path(name)
        return Written(None, (await self._mutate("DELETE", path, None, keys=(path,))).degraded)

    async def create_secret_id(
        self, name: str, *, ttl: Duration | None = None, uses: int | None = None
    ) -> NewSecretId:
        """Issue a secret ID for an AppRole. The request is not retried if its outcome is unknown.

        Args:
            name: The name of the AppRole.
            ttl: A lifetime shorter than the AppRole's setting, in seconds or as a `timedelta`.
            uses: A number of logins lower than the AppRole's setting.

        Returns:
            The role ID and the new secret ID.

        Raises:
            NotFound: The AppRole does not exist.
        """
        path = f"{_approle_path(name)}/secret-ids"
        body = encode_fields(uses=uses, **_durations(ttl=ttl))
        response = await self._mutate("POST", path, body, repeatable=False)
        return msgspec.convert(response.body, NewSecretId)

    async def secret_ids(self, name: str) -> Sequence[dict[str, Any]]:
        """List the secret IDs of an AppRole.

        Args:
            name: The name of the AppRole.

        Returns:
            One dictionary per secret ID, with its accessor and limits but not its secret.

        Raises:
            NotFound: The AppRole does not exist.
        """
        response = await self._read(f"{_approle_path(name)}/secret-ids", {})
        rows: list[dict[str, Any]] = response.body["secret_ids"]
        return rows

    async def destroy_secret_id(self, name: str, accessor: str) -> Written:
        """Remove a secret ID. The tokens from its logins remain valid.

        Args:
            name: The name of the AppRole.
            accessor: The accessor of the secret ID.

        Returns:
            The result of the write.

        Raises:
            NotFound: The AppRole or the secret ID does not exist.
        """
        path = f"{_approle_path(name)}/secret-ids"
        response = await self._mutate("DELETE", path, encode_fields(accessor=accessor))
        return Written(None, response.degraded)

    # Sending

    async def _read(
        self, path: str, query: Mapping[str, Any], *, reads_keys: bool = False
    ) -> NodeResponse:
        # Validate the query like a JSON body, so that the error names an argument such as bytes.
        encode_fields(**query)
        return await self._session.read(build_target(path, query), reads_keys=reads_keys)

    async def _mutate(
        self,
        method: str,
        path: str,
        body: Any,
        *,
        keys: Collection[str] = (),
        repeatable: bool = True,
        idempotency_key: str | None = None,
    ) -> NodeResponse:
        """Send a write.

        Args:
            method: The HTTP method.
            path: The request path.
            body: The request body, which is encoded as JSON.
            keys: What the write changes, if a later write can change that again. A policy or an
                AppRole is named by its path.
            repeatable: Whether to retry after an unknown outcome. This must be false for a route
                that ignores idempotency keys, because each copy would take effect.
            idempotency_key: The application's idempotency key.
        """
        text = msgspec.json.encode(body)
        if idempotency_key is None and repeatable:
            return await self._session.write_numbered(method, path, text, keys)
        return await self._session.write(method, path, text, idempotency_key, keys)


def _to_new_token(response: NodeResponse) -> NewToken:
    """Return the token that a response delivers."""
    fields = response.body
    undefined_roles = tuple(fields.get("undefined_roles", ()))
    return NewToken(fields["token"], fields["accessor"], fields.get("expires_ms"), undefined_roles)


def _policy_path(role: str) -> str:
    return f"/policies/{quote(role, safe='')}"


def _approle_path(name: str) -> str:
    if not name.strip("."):  # Such a name would change the URL's path.
        raise invalid_argument(f"expected the name of an AppRole, got {name!r}")
    return f"/approles/{quote(name, safe='')}"


def _role_list(roles: str | Sequence[str]) -> list[str]:
    return [roles] if isinstance(roles, str) else list(roles)


def _durations(**durations: Duration | None) -> dict[str, int]:
    """Convert the durations that are not None to fields such as `ttl_ms`."""
    return {
        f"{name}_ms": to_milliseconds(duration, name)
        for name, duration in durations.items()
        if duration is not None
    }
