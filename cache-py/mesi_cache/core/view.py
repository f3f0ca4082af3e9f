"""The *view*: the agreed description of which members store which keys.

A key is stored by the first two members of `View.base` in the key's rendezvous order. Those that
have not failed since are the key's *holders*: they have every acknowledged write. The first holder
is the key's *home*, and the second is its *backup*.

When the running members differ from `base`, a key belongs on the first two running members. Those
that are not holders yet are the key's *learners*, and they copy it from its home. When all keys
have been copied, a new view makes the running members the base, and is then *settled*.

For example, a key has the rendezvous order A, B, C, and A fails and returns:

1. All members run. A and B are the holders.
2. A has failed. B is the only holder, and C is a learner.
3. C has copied the key. B and C are the holders, and the view is settled.
4. A runs again, and is a learner.
5. A has copied the key. A and B are the holders, and the view is settled.
"""

from functools import cached_property

import msgspec

from mesi_cache.core.members import Members
from mesi_cache.core.placement import MAX_CACHED_KEYS, Placement

COPIES = 2  # A home and one backup.
MIN_MEMBERS = 3  # A smaller cluster has no majority left after one failure.


class View(msgspec.Struct, frozen=True, array_like=True, dict=True):
    """One view. Views are numbered per member list, and each number identifies exactly one.

    Attributes:
        number: The view's number. View 0 is implied by the member list and has no backups.
        term: The number of the last view that may have changed the home of a key. Leases and
            cached copies are valid only within one term.
        base: The members over which the keys are distributed, sorted by name.
        copies: How many members of `base` store each key. This is 1 until the first view settles.
        failed: The members of `base` that have stopped or restarted, in the order in which they
            did. If both members of a key have failed, the later one remains its only holder.
        running: The members that take part in this view, each with its incarnation number. A
            member that restarts does not act as a home or backup until a later view lists its new
            incarnation.
        successor: The next member list. A view that has one is the last view of its own list.
        tied: Members that failed in the same view, and have not run since. Each still has every
            write to the keys that they share, so their order in `failed` may change.
    """

    number: int
    term: int
    base: tuple[str, ...]
    copies: int = 1
    failed: tuple[str, ...] = ()
    running: dict[str, int] = {}
    successor: Members | None = None
    tied: tuple[str, ...] = ()

    @property
    def has_backups(self) -> bool:
        """Whether the keys of a failed member move to their backups."""
        return self.copies == COPIES

    @cached_property
    def intact(self) -> tuple[str, ...]:
        """The members of `base` that have not failed."""
        return tuple(name for name in self.base if name not in self.failed)

    @cached_property
    def homes(self) -> tuple[str, ...]:
        """The members that are the home of some keys.

        Every failed member except the first shares keys with a member that failed before it, and
        remains the home of those keys.
        """
        return tuple(name for name in self.base if name not in self.failed[:1])

    @cached_property
    def is_settled(self) -> bool:
        """Whether every key has a running home and a running backup."""
        return self.has_backups and not self.failed and {*self.base} == {*self.running}

    @cached_property
    def can_copy(self) -> bool:
        """Whether keys must be copied, and every home is running to provide them."""
        return bool(self.number) and not self.is_settled and {*self.homes} <= {*self.running}

    @property
    def settling_moves_homes(self) -> bool:
        """Whether some keys get another home when this view settles."""
        return {*self.running} != {*self.intact}

    def may_learn(self, name: str) -> bool:
        """Return False if the running member `name` is certain to be a learner of no key."""
        # Members that join the base can only displace an intact member from a key's first places.
        return not (self.has_backups and name in self.intact and {*self.base} <= {*self.running})


def first_view(members: Members) -> View:
    """Return view 0 of a member list, in which each key is stored only by its home."""
    return View(0, 0, members.names)


class ViewPlacement(Placement):
    """The home, holders and learners of each key in one view."""

    def __init__(self, members: Members, view: View) -> None:
        super().__init__(list(members.names))
        self._view = view
        self._roles: dict[str, tuple[tuple[str, ...], tuple[str, ...]]] = {}

    def home(self, key: str) -> str:
        """Return the member that serializes the transactions of `key`."""
        return (self._roles.get(key) or self.roles(key))[0][0]

    def holders(self, key: str) -> tuple[str, ...]:
        """Return the home of `key`, followed by its backup if it has one."""
        return self.roles(key)[0]

    def roles(self, key: str) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Return the holders and the learners of `key`."""
        roles = self._roles.get(key)
        if roles is None:
            if len(self._roles) >= MAX_CACHED_KEYS:
                self._roles.clear()
            roles = self._roles[key] = self._compute_roles(key)
        return roles

    def _compute_roles(self, key: str) -> tuple[tuple[str, ...], tuple[str, ...]]:
        view, ranking = self._view, self.ranking(key)
        if view.is_settled and len(view.base) == len(ranking):
            return (ranking[0], ranking[1]), ()
        stored_by = [name for name in ranking if name in view.base][: view.copies]
        holders = [name for name in stored_by if name not in view.failed]
        holders = holders or [max(stored_by, key=view.failed.index)]
        future_holders = [name for name in ranking if name in view.running][:COPIES]
        return tuple(holders), tuple(name for name in future_holders if name not in holders)
