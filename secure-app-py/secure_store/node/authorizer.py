"""Authorization: the check of a principal's requests against the policies of its roles."""

from collections.abc import Callable

from secure_store.core.access.lineage import RoleSets
from secure_store.core.access.policy import PolicySet, Verb
from secure_store.core.access.privilege_check import allow_any_key_below, exceeds_permissions
from secure_store.core.access.tokens import Principal
from secure_store.core.replication.pair import PairState
from secure_store.node import explain
from secure_store.storage.static_access import AccessFiles
from secure_store.storage.view import StoreView
from secure_store.vendor.nodekit.observability.explain import Explainer


class Authorizer:
    """The checker of permissions."""

    def __init__(
        self,
        state: PairState,
        view: StoreView,
        access_files: AccessFiles,
        explainer: Explainer,
        audit_key: Callable[[str], str],
    ) -> None:
        self._state = state
        self._view = view
        self._static_tokens = access_files.tokens
        self._explainer = explainer
        self._audit_key = audit_key

    def role_sets(self, principal: Principal) -> RoleSets:
        """Return the sets of roles that must each allow a request of the principal."""
        return self._static_tokens.value.role_sets(self._view.tokens.refresh(principal))

    def allows(self, principal: Principal, verb: Verb, key: str, *, at_head: bool = False) -> bool:
        """Return whether the principal may perform `verb` on `key`.

        If `at_head` is true, the policies and adoptions in undecided records must allow it too.
        """
        role_sets = self.role_sets(principal)
        allowed = _grants(self._view.policies, role_sets, verb, key)
        # After a restart, also honor a stricter policy that is not decided yet.
        if allowed and (at_head or self._state.has_unconfirmed_tail()):
            principal = self._view.head_tokens.refresh(principal)
            role_sets = self._static_tokens.value.role_sets(principal)
            return _grants(self._view.head_policies, role_sets, verb, key)
        return allowed

    def select_allowed(self, principal: Principal, verb: Verb, keys: set[str]) -> set[str]:
        """Return the keys that pass `allows`, without looking up the roles for each key."""
        if self._state.has_unconfirmed_tail():
            return {key for key in keys if self.allows(principal, verb, key)}
        policies = self._view.policies
        for roles in self.role_sets(principal):
            keys = {key for key in keys if policies.allows(roles, verb, key)}
        return keys

    def allows_below(self, principal: Principal, verb: Verb, folder: str) -> bool:
        """Return whether the principal may perform `verb` on any key below a folder."""
        policies = map(self._view.policies.compiled, self.role_sets(principal))
        return allow_any_key_below(policies, verb, folder)

    def would_escalate(self, principal: Principal, roles: tuple[str, ...]) -> bool:
        """Return whether `roles` allow anything that the principal may not do."""
        policies = self._view.policies
        requested = policies.compiled(roles)
        bounds = self.role_sets(principal)
        return any(exceeds_permissions(requested, policies.compiled(bound)) for bound in bounds)

    def log_unauthenticated(self, action: str) -> None:
        """Log a request without a valid token, or a rejected login."""
        is_login = action in ("login", "vault/login")
        reason = "the audit log has the reason" if is_login else "no valid token"
        self._explainer.event(f"DENIED nobody: {action} ({reason})")

    def log_denied(self, principal: Principal, verb: Verb, key: str) -> None:
        """Log a denial and the rule that caused it."""
        roles, *ceilings = self.role_sets(principal)
        current = Principal(principal.name, roles, ceilings=tuple(ceilings))
        self._explainer.event(
            explain.describe_denial(self._view.policies, current, verb, key, self._audit_key(key))
        )


def _grants(policies: PolicySet, role_sets: RoleSets, verb: Verb, key: str) -> bool:
    """Return whether the token's own roles and those of all its ancestors allow the request."""
    for roles in role_sets:  # noqa: SIM110 - `all` with a generator takes twice as long
        if not policies.allows(roles, verb, key):
            return False
    return True
