"""The versioned member list that the whole cluster agrees on."""

from functools import cached_property

import msgspec

from mesi_cache.core.placement import Placement

LIST = "\x00members"  # A reserved key. Its home coordinates membership changes.


class Members(msgspec.Struct, frozen=True, array_like=True, dict=True):
    """One version of the member list. The member names determine the home of every key.

    Each version number identifies exactly one list. A list with `previous` describes a change in
    progress. It is always followed by the same list without `previous` before the next change
    begins.
    """

    version: int
    places: tuple[tuple[str, str], ...]  # (name, URL at the time of joining), sorted by name.
    before: tuple[str, ...] = ()  # The former members, until the handover is complete.
    lost: tuple[str, ...] = ()  # Former members that are gone and hand over nothing.

    @cached_property
    def names(self) -> tuple[str, ...]:
        """The names of the current members."""
        return tuple(name for name, _ in self.places)

    @cached_property
    def everybody(self) -> tuple[str, ...]:
        """The current members, and the former members that still have keys to hand over."""
        return tuple(sorted({*self.names, *self.before} - {*self.lost}))

    @cached_property
    def keeper(self) -> str:
        """The member that decides the next list."""
        return self.decider()

    def decider(self, *lost: str) -> str:
        """Return the member that coordinates the removal of `lost`, which cannot do it themselves."""
        asked = {*(self.before or self.names)} - {*self.lost}
        return Placement(sorted(asked - {*lost} or asked)).home(LIST)

    def sources(self, me: str) -> tuple[str, ...]:
        """Return the members that hand over keys to `me`."""
        if me not in self.names or not self.before:
            return ()
        gone = {*self.before} - {*self.names}
        return tuple(sorted(({*self.before} if me not in self.before else gone) - {*self.lost}))

    def joined_by(self, name: str, url: str) -> "Members":
        """Return the next list, which adds member `name` at `url`."""
        places = tuple(sorted((*self.places, (name, url))))
        return Members(self.version + 1, places, self.names)

    def left_by(self, *names: str, lost: bool) -> "Members":
        """Return the next list, which removes `names`.

        If `lost` is true, their data is gone too.
        """
        places = tuple(place for place in self.places if place[0] not in names)
        return Members(self.version + 1, places, self.names, names if lost else ())

    def settled(self) -> "Members":
        """Return the next list, which marks the handover as complete."""
        return Members(self.version + 1, self.places)


def founding(names: tuple[str, ...]) -> Members:
    """Return the first member list of a cluster. All initial members must use the same names."""
    return Members(1, tuple((name, name) for name in sorted(set(names))))
