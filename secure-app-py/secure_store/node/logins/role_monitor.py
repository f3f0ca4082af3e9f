"""Warnings about changes of policy, and about roles that are undefined or defined in two places.

`/readyz` needs no token, so only the log names the roles.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Iterable
from itertools import chain, islice

from secure_store.core.access.policy import BUILT_IN_ROLES
from secure_store.core.access.policy_review import Policies, review_change
from secure_store.core.access.tokens import inherited_principal
from secure_store.node.authenticator import Authenticator
from secure_store.node.authorizer import Authorizer
from secure_store.node.key_reader import KeyReader
from secure_store.node.logins import approle_entries, jwt_entries
from secure_store.node.results import Availability
from secure_store.node.routing import Routing
from secure_store.storage.static_access import AccessFiles
from secure_store.vendor.nodekit.system.polling import next_poll_s

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 0.5
TOKENS_PER_TURN = 1000  # Tokens to check before yielding to the event loop.
MAX_LOGGED_ROLES = 50  # Any token can create children with arbitrary role names.
OVERRIDE_WARNING = "A stored policy overrides the policies file. See this node's log."
UNDEFINED_WARNING = "The tokens file names a role that does not exist. See this node's log."


class RoleMonitor:
    """The comparison of the access files with the stored policies and credentials."""

    def __init__(
        self,
        routing: Routing,
        reader: KeyReader,
        authenticator: Authenticator,
        authorizer: Authorizer,
        files: AccessFiles,
    ) -> None:
        self._routing = routing
        self._reader = reader
        self._authenticator = authenticator
        self._authorizer = authorizer
        self._files = files
        self._file_roles = files.policies.value or {}  # As of the last check.
        # The roles whose stored policy overrides the file. A role stays here when it is removed
        # from the file, because that removal has no effect either.
        self._overridden: set[str] = set()
        self._undefined_static: set[str] = set()  # The undefined roles of static tokens.

    def readiness_warnings(self) -> list[str]:
        """Return a warning for each access file that does not have its apparent effect."""
        problems = (self._overridden, OVERRIDE_WARNING), (self._undefined_static, UNDEFINED_WARNING)
        return [warning for roles, warning in problems if roles]

    async def run(self) -> None:
        """Check the roles at startup and after each change, until canceled."""
        checked: object = None
        while True:
            await asyncio.sleep(next_poll_s(CHECK_INTERVAL_S))
            if self._routing.availability() is not Availability.SERVING:
                continue  # The stored policies may be incomplete.
            await self._check_policies_file(is_first=checked is None)
            defined, static = set(self._reader.view.policies.roles), self._files.tokens.value.roles
            if checked != (defined, static):
                checked = defined, static
                self._undefined_static = set(chain(*static.values())) - defined
                await self._log_undefined_roles(defined)

    async def review(self, roles: Iterable[str], before: Policies, after: Policies) -> list[str]:
        """Return the warnings about a change of these roles. Another thread reads the arguments."""
        role_sets = {token.roles for token in self._reader.view.tokens.by_accessor.values()}.union(
            self._files.tokens.value.roles.values()
        )
        warnings = (
            each for role in roles for each in review_change(role, before, after, role_sets)
        )
        return list(await asyncio.to_thread(dict.fromkeys, warnings))

    def log_warnings(self, warnings: Iterable[str]) -> None:
        """Log the warnings about a change that has taken effect."""
        for warning in warnings:
            log.warning("%s", warning, extra={"event": "policy_warning"})

    async def _check_policies_file(self, *, is_first: bool) -> None:
        """Review the roles that a reload has changed, or all roles in the first check."""
        stored, file_roles = self._reader.view.policies.stored, self._files.policies.value or {}
        overridden = stored.keys() & {*file_roles, *self._overridden}
        edited = {role for role in stored if file_roles.get(role) != self._file_roles.get(role)}
        for role in sorted(edited | (overridden - self._overridden)):
            log.warning(
                "the policies file has no effect on the role %r, because a stored policy overrides "
                "it: remove that policy by running %s. To keep the policy instead, "
                "restart this node without the role in the file",
                role,
                self._routing.primary_command("policy", "delete", role),
                extra={"event": "role_overridden"},
            )
        before, after = (
            {**BUILT_IN_ROLES, **each, **stored} for each in (self._file_roles, file_roles)
        )
        self._file_roles, self._overridden = file_roles, overridden | edited
        if changed := [r for r in before | after if is_first or before.get(r) != after.get(r)]:
            self.log_warnings(await self.review(changed, before, after))

    async def _log_undefined_roles(self, defined: set[str]) -> None:
        examples: dict[str, str] = {}
        async for credential, roles in self._roles_in_use():
            for role in roles:
                if role not in defined:
                    examples.setdefault(role, credential)
        for role, credential in islice(examples.items(), MAX_LOGGED_ROLES):
            log.warning(
                "the role %r does not exist, so it neither grants nor denies anything, but %s "
                "depends on it: check its spelling, or define it",
                role,
                credential,
                extra={"event": "role_undefined"},
            )

    async def _roles_in_use(self) -> AsyncIterator[tuple[str, Iterable[str]]]:
        """Yield each valid credential's name, and the roles that it has or that limit it."""
        reader, authorizer = self._reader, self._authorizer
        for static_token in self._files.tokens.value.roles.items():
            yield static_token
        for name in approle_entries.all_names(reader):
            if (stored := approle_entries.find(reader, name)) is not None:
                approle, _ = stored
                yield (
                    approle.principal_name,
                    approle_entries.required_roles(reader, authorizer, approle),
                )
            await asyncio.sleep(0)
        for mount in jwt_entries.all_mounts(reader):
            for name, role, _ in jwt_entries.all_roles(reader, mount):
                ceilings = jwt_entries.combined_ceilings(mount, role)
                login = inherited_principal(role.settings.roles, ceilings)
                yield mount.principal_name(name), chain(*authorizer.role_sets(login))
                await asyncio.sleep(0)
        now_ms = reader.clock.now_ms()
        for count, token in enumerate(tuple(reader.view.tokens.by_accessor.values()), 1):
            principal = reader.view.tokens.find(token.token_hash, now_ms)
            if principal is not None and not self._authenticator.has_token_ended(token):
                yield principal.name, chain(*authorizer.role_sets(principal))
            if count % TOKENS_PER_TURN == 0:
                await asyncio.sleep(0)
