"""The static ancestors of a credential, as its stored ceilings record them.

A credential is *ended* on a node whose tokens file lacks one of its static ancestors. That is
decided for each request, and nothing is deleted. A removal therefore needs no write, also applies
after a restore, and can be undone if the file was wrong.

A *static ID* consists of a static token's name and a fingerprint of its secret, so a new token with
the same name has another ID. A credential without static ancestors descends from a demo token.

The last set of a credential's ceilings lists the name and the ID of each static ancestor. Release
0.8.0 reads only the names, and passes the IDs on as names of unknown tokens. A name without an ID
comes from such a release, and serves as the ID until `node/logins/upgrade.py` has added one.
"""

import hashlib
from collections.abc import Callable, Iterable
from functools import lru_cache

import msgspec

from secure_store.core.access.token_changes import PutToken

FILE_PREFIX = "file:"  # Starts the name of each token from the tokens file, and no role's name.
_SEPARATOR = "\0"  # Names are printable, so no name contains it.

RoleSets = tuple[tuple[str, ...], ...]


def compute_static_id(name: str, digest: bytes) -> str:
    """Return the ID of the static token with this name and this hash of its secret."""
    return name + _SEPARATOR + hashlib.sha256(b"static ID\0" + digest).hexdigest()[:32]


def static_name(static_id: str) -> str:
    """Return the name in a static ID."""
    return static_id.partition(_SEPARATOR)[0]


@lru_cache(maxsize=1024)  # Lists and adoptions visit every token, and most have the same arguments.
def read_static_ids(ceilings: RoleSets, parent: str = "") -> tuple[str, ...]:
    """Return the IDs of the static ancestors that stored ceilings and a token's parent name."""
    entries = dict.fromkeys(
        entry
        for roles in ((parent,), *ceilings)
        for entry in roles
        if entry.startswith(FILE_PREFIX)
    )
    # An adoption by release 0.8.0 replaces only the name, so an ID without its name is obsolete.
    ids = [entry for entry in entries if _SEPARATOR in entry and static_name(entry) in entries]
    covered = set(map(static_name, ids))
    return (*ids, *(entry for entry in entries if _SEPARATOR not in entry and entry not in covered))


def with_static_ids(role_sets: RoleSets, static_ids: Iterable[str], parent: str = "") -> RoleSets:
    """Return the ceilings to store. They omit the name that a token has as its `parent`."""
    entries = (entry for each in static_ids for entry in (static_name(each), each))
    return (*role_sets[:-1], (*role_sets[-1], *(e for e in dict.fromkeys(entries) if e != parent)))


def without_static_ids(ceilings: RoleSets) -> RoleSets:
    """Return the distinct sets of roles in stored ceilings."""
    role_sets = (tuple(r for r in roles if not r.startswith(FILE_PREFIX)) for roles in ceilings)
    return tuple(dict.fromkeys(role_sets))


def role_names(role_sets: RoleSets) -> list[str]:
    """Return the sorted names of the roles in some role sets or stored ceilings."""
    return sorted({role for roles in without_static_ids(role_sets) for role in roles})


class Adoption(msgspec.Struct, frozen=True):
    """The transfer of credentials to another static ancestor.

    It changes the credentials that name the static token themselves: its children, AppRoles, secret
    IDs and the tokens of logins. Their descendants follow through `TokenSet.find_root`.
    """

    # Maps a static ID to the one that replaces it, or to itself.
    successor: Callable[[str], str]
    # The current roles of both static tokens. They become permanent ceilings, so that a credential
    # does not regain a permission that the old static token has lost.
    ceilings: RoleSets = ()

    def applies_to(self, ceilings: RoleSets, parent: str = "") -> bool:
        """Return whether stored ceilings or a token's parent name a token that is replaced."""
        return any(self.successor(each) != each for each in read_static_ids(ceilings, parent))

    def applies_to_token(self, token: PutToken) -> bool:
        """Return whether a token names a static token that is replaced."""
        return self.applies_to(token.ceilings, token.parent)

    def apply(self, ceilings: RoleSets) -> RoleSets:
        """Return the ceilings of an AppRole, a secret ID or a login after the adoption."""
        if not self.applies_to(ceilings):
            return ceilings
        role_sets = without_static_ids((*ceilings, *self.ceilings))
        return with_static_ids(role_sets, map(self.successor, read_static_ids(ceilings)))

    def apply_to_token(self, token: PutToken) -> PutToken:
        """Return a token after the adoption."""
        if not token.parent.startswith(FILE_PREFIX):
            return msgspec.structs.replace(token, ceilings=self.apply(token.ceilings))
        static_id = self.successor(read_static_ids(token.ceilings, token.parent)[0])
        parent = static_name(static_id)
        # A token of the first releases has no ceilings, and an empty set would allow nothing.
        role_sets = without_static_ids((*token.ceilings, *self.ceilings)) or (token.roles,)
        ceilings = with_static_ids(role_sets, [static_id], parent)
        return msgspec.structs.replace(token, parent=parent, ceilings=ceilings)
