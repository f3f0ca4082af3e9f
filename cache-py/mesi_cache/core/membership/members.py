"""The agreed list of members: one for the whole cluster, and each change makes the next."""

from functools import cached_property

import msgspec

from mesi_cache.core.placement import Placement

LIST = "\x00members"  # a key that nobody can write; its home decides the next list


class Members(msgspec.Struct, frozen=True, array_like=True, dict=True):
    """One list. Keys have the same homes exactly under the same names.

    Invariant: `version` names one list only. A list with `before` (a change under way) is followed
    by the same one without it, and only then by the next change.
    """

    version: int
    places: tuple[tuple[str, str], ...]  # name, and the URL at which it joined; by name
    before: tuple[str, ...] = ()  # whose keys these were, until all is handed over
    lost: tuple[str, ...] = ()  # those of `before` who hand nothing over: they are gone

    @cached_property
    def names(self) -> tuple[str, ...]:
        """Whose keys they are."""
        return tuple(name for name, _ in self.places)

    @cached_property
    def everybody(self) -> tuple[str, ...]:
        """Who takes part: those who are members, and those who still have to hand over."""
        return tuple(sorted({*self.names, *self.before} - {*self.lost}))

    @cached_property
    def keeper(self) -> str:
        """The one member that decides what the next list is."""
        return self.decider()

    def decider(self, *lost: str) -> str:
        """Who decides that `lost` are no longer members: if the keeper is among them, another."""
        asked = {*(self.before or self.names)} - {*self.lost}
        return Placement(sorted(asked - {*lost} or asked)).home(LIST)

    def sources(self, me: str) -> tuple[str, ...]:
        """Who hands keys over to `me`."""
        if me not in self.names or not self.before:
            return ()
        gone = {*self.before} - {*self.names}
        return tuple(sorted(({*self.before} if me not in self.before else gone) - {*self.lost}))

    def joined_by(self, name: str, url: str) -> "Members":
        """The next list, with a member `name` at `url`."""
        places = tuple(sorted((*self.places, (name, url))))
        return Members(self.version + 1, places, self.names)

    def left_by(self, *names: str, lost: bool) -> "Members":
        """The next list, without `names`; `lost`: with all that they were home of."""
        places = tuple(place for place in self.places if place[0] not in names)
        return Members(self.version + 1, places, self.names, names if lost else ())

    def settled(self) -> "Members":
        """The next list: everything is handed over."""
        return Members(self.version + 1, self.places)


def founding(names: tuple[str, ...]) -> Members:
    """The list that a cluster begins with; every founder is given the same."""
    return Members(1, tuple((name, name) for name in sorted(set(names))))
