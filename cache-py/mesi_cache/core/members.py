"""The versioned member list that the whole cluster agrees on."""

from functools import cached_property

import msgspec

from mesi_cache.core.placement import Placement

COORDINATOR_KEY = "\x00members"  # A reserved key. Its home coordinates membership changes.


class Members(msgspec.Struct, frozen=True, array_like=True, dict=True):
    """One version of the member list. The member names determine the home of every key.

    Each version number identifies exactly one list. A list with `previous` describes a change in
    progress. It is always followed by the same list without `previous` before the next change
    begins. In between, an *amendment* can remove members that were lost during the change.
    """

    version: int
    addresses: tuple[tuple[str, str], ...]  # (name, URL at the time of joining), sorted by name.
    previous: tuple[str, ...] = ()  # The former members, until the handover is complete.
    lost: tuple[str, ...] = ()  # Former members that are gone and hand over nothing.
    has_join_backups: bool = False  # Whether the old homes log the writes of the joining member.
    is_amendment: bool = False

    @cached_property
    def names(self) -> tuple[str, ...]:
        """The names of the current members."""
        return tuple(name for name, _ in self.addresses)

    @cached_property
    def participants(self) -> tuple[str, ...]:
        """The current members, and the former members that still have keys to hand over."""
        return tuple(sorted({*self.names, *self.previous} - {*self.lost}))

    @cached_property
    def coordinator(self) -> str:
        """The member that decides the next list."""
        return self.coordinator_without()

    def coordinator_without(self, *lost: str) -> str:
        """Return the member that coordinates the removal of the `lost` members."""
        gone = {*self.lost, *lost}
        candidates = {*self.previous} - gone or {*self.names} - gone or {*self.names}
        return Placement(sorted(candidates)).home(COORDINATOR_KEY)

    def sources(self, me: str) -> tuple[str, ...]:
        """Return the members that hand over keys to `me`."""
        if me not in self.names or not self.previous:
            return ()
        # A joining member receives keys from every old member, and any other member only from
        # those that are leaving.
        leaving = {*self.previous} - {*self.names}
        old_homes = leaving if me in self.previous else {*self.previous}
        return tuple(sorted(old_homes - {*self.lost}))

    def with_member(self, name: str, url: str, *, has_join_backups: bool = False) -> Members:
        """Return the next list, which adds member `name` at `url`."""
        addresses = tuple(sorted((*self.addresses, (name, url))))
        return Members(self.version + 1, addresses, self.names, (), has_join_backups)

    def without_members(self, *names: str, lost: bool) -> Members:
        """Return the next list, which removes `names`.

        If `lost` is true, their data is gone too.
        """
        addresses = tuple(member for member in self.addresses if member[0] not in names)
        return Members(self.version + 1, addresses, self.names, names if lost else ())

    def amended(self, *lost: str) -> Members:
        """Return the list that continues the change in progress without the `lost` members.

        This cancels a join if the joining member is lost. It cancels a removal if only the leaving
        members remain.
        """
        addresses = tuple(member for member in self.addresses if member[0] not in lost) or tuple(
            (name, first_url(name)) for name in self.participants if name not in lost
        )
        return Members(
            self.version + 2,  # Another member may be issuing `completed` at the same time.
            addresses,
            tuple(sorted({*self.previous, *lost})),
            tuple(sorted({*self.lost, *lost})),
            # A lost coordinator may have completed the join, which ends the backups.
            has_join_backups=self.has_join_backups and self.coordinator not in lost,
            is_amendment=True,
        )

    def completed(self) -> Members:
        """Return the next list, which marks the handover as complete."""
        return Members(self.version + 1, self.addresses)


def first_url(name: str) -> str:
    """Return the URL at which the member called `name` first started."""
    return name.partition("#")[0]


def initial_members(names: tuple[str, ...]) -> Members:
    """Return the first member list of a cluster. All initial members must use the same names."""
    return Members(1, tuple((name, name) for name in sorted(set(names))))
