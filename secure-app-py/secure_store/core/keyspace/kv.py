"""Versioned keys. The `plan_*` functions turn a request into a change, and `apply` applies one.

Each set increments the key's version number. A delete is soft: it marks a version, which can be
undeleted later. A destroy removes the value permanently. Version numbers are reused only after the
whole key has been destroyed.

The *current* version is the newest one, provided that it is not deleted, destroyed or expired.

Evicting the oldest version needs only the verb `write`, as in Vault. Otherwise a write beyond the
key's version limit would fail, or the history would grow without limit.
"""

import msgspec

from secure_store.core.keyspace.changes import Destroy, KeySettings, MarkDeleted, PutValue

DEFAULT_MAX_VERSIONS = 20
DEFAULT_SETTINGS = KeySettings()


class Version(msgspec.Struct, frozen=True, array_like=True):
    """Metadata of one version of a key. Times are UTC milliseconds, and 0 means never."""

    number: int
    created_ms: int
    expires_ms: int = 0
    deleted_ms: int = 0
    destroyed: bool = False

    def is_readable(self, now_ms: int) -> bool:
        """Return whether a read may return this version's value."""
        expired = self.expires_ms != 0 and now_ms >= self.expires_ms
        return not (self.deleted_ms or self.destroyed or expired)

    def is_due(self, now_ms: int) -> bool:
        """Return whether the value has expired and still needs to be destroyed."""
        return self.expires_ms != 0 and not self.destroyed and now_ms >= self.expires_ms


class KeyState(msgspec.Struct, frozen=True, array_like=True):
    """The retained versions of a key, oldest first.

    There is always at least one version. A key that has settings but was never written has a
    destroyed placeholder with number 0.
    """

    versions: tuple[Version, ...]
    settings: KeySettings | None = None  # None if the key has never had settings.

    @property
    def newest(self) -> Version:
        """The most recent version, whether or not it is readable."""
        return self.versions[-1]

    def find(self, number: int) -> Version | None:
        """Return the version with this number, or None."""
        return next((v for v in self.versions if v.number == number), None)

    @property
    def due_ms(self) -> int:
        """The earliest expiry time of any remaining value, or 0 if none expires."""
        times_ms = [v.expires_ms for v in self.versions if v.expires_ms and not v.destroyed]
        return min(times_ms, default=0)

    def current(self, now_ms: int) -> int:
        """Return the number of the current version, or 0 if there is none."""
        newest = self.versions[-1]
        return newest.number if newest.is_readable(now_ms) else 0


def find_readable(state: KeyState | None, number: int | None, now_ms: int) -> Version | None:
    """Return a version if its value may be disclosed. `number` defaults to the newest version.

    Every path that returns a stored value depends on this decision. The result is None if the key
    does not exist, or if the version is deleted, destroyed, expired or no longer retained.

    A value that was obtained earlier, from the log or before a wait, is read again and compared
    just before it is sent. Its version number would not identify it, because a destroyed key
    restarts at 1. The paths decide at these times:

    * `/get`, Vault and Terraform reads, `export` and `run`: At the read, and again after a wait
      such as the assembly of a large value.
    * Vault's `PATCH`: Also when the write is planned, because the new version copies the old
      fields.
    * Watches: When the event is sent. The event waits while `/get` would respond with 503.
    * `/list`, `/history` and the dashboard's feed: At the read. They report no values.
    * A repeated `/set`: Never. The response echoes the request, and contains no stored value.
    * `quarantine`: In the copy, and in the current store if that has the same version.
    """
    version = None if state is None else state.newest if number is None else state.find(number)
    return version if version is not None and version.is_readable(now_ms) else None


class CorruptDataError(Exception):
    """Stored data failed authentication, because it was modified or belongs elsewhere."""


class VersionConflictError(Exception):
    """The expected version is not the current one. `current` is 0 if the key has no value."""

    def __init__(self, current: int) -> None:
        super().__init__("Version mismatch")
        self.current = current


class MissingError(Exception):
    """The key, version or token does not exist."""


def check_version(state: KeyState | None, expected: int | None, now_ms: int) -> None:
    """Raise `VersionConflictError` unless `expected` is None or equals the current version."""
    if expected is None:
        return
    current = state.current(now_ms) if state is not None else 0
    if expected != current:
        raise VersionConflictError(current)


def plan_set(
    state: KeyState | None,
    key: str,
    value: bytes,
    *,
    expected: int | None,
    ttl_ms: int | None,
    now_ms: int,
    newest: int | None = None,
    has_condition: bool = False,
) -> PutValue:
    """Return the change that stores a new version of a key.

    Args:
        state: The key's state, or None if the key does not exist.
        key: The key.
        value: The value, as JSON text.
        expected: The required current version. 0 requires that the key has no readable value.
        ttl_ms: Lifetime of the value. It defaults to the key's settings.
        now_ms: The current time, in UTC milliseconds.
        newest: The required number of the newest version, readable or not.
        has_condition: Whether the write has another precondition, which satisfies `must_expect`.

    Raises:
        VersionConflictError: A version precondition failed, or a required one is missing.
    """
    check_version(state, expected, now_ms)
    newest_number = state.newest.number if state is not None else 0
    settings = DEFAULT_SETTINGS if state is None else state.settings or DEFAULT_SETTINGS
    if newest is not None:
        if newest != newest_number:
            raise VersionConflictError(newest_number)
    elif settings.must_expect and expected is None and not has_condition:
        raise VersionConflictError(state.current(now_ms) if state is not None else 0)
    ttl_ms = ttl_ms or settings.ttl_ms
    return PutValue(key, newest_number + 1, value, now_ms, now_ms + ttl_ms if ttl_ms else 0)


def plan_delete(
    state: KeyState | None, key: str, *, expected: int | None, now_ms: int, version: int | None
) -> MarkDeleted:
    """Return the change that soft-deletes a version, by default the current one.

    Raises:
        MissingError: The version is not readable.
        VersionConflictError: `expected` is not the current version.
    """
    check_version(state, expected, now_ms)
    target = _require_version(state, version)
    if not target.is_readable(now_ms):
        raise MissingError
    return MarkDeleted(key, target.number, now_ms)


def plan_undelete(state: KeyState | None, key: str, version: int | None) -> MarkDeleted:
    """Return the change that restores a soft-deleted version, or raise `MissingError`."""
    target = _require_version(state, version)
    if not target.deleted_ms or target.destroyed:
        raise MissingError
    return MarkDeleted(key, target.number, 0)  # A deletion time of 0 clears the mark.


def plan_destroy(state: KeyState | None, key: str, version: int | None) -> Destroy:
    """Return the change that destroys a version or the whole key, or raise `MissingError`."""
    target = _require_version(state, version)
    if version is not None and target.destroyed:
        raise MissingError
    return Destroy(key, target.number if version is not None else 0)


def plan_expiry(state: KeyState | None, key: str, version: int, now_ms: int) -> Destroy | None:
    """Return the change that destroys an expired version, or None if the version is not due."""
    target = None if state is None else state.find(version)
    return Destroy(key, version) if target is not None and target.is_due(now_ms) else None


def plan_use(
    state: KeyState | None, key: str, value: bytes, max_uses: int, now_ms: int
) -> PutValue | Destroy:
    """Return the change that counts one use of a key, or raise `MissingError`."""
    use_number = _require_version(state, None).number
    if use_number >= max_uses:
        return Destroy(key, 0)
    return PutValue(key, use_number + 1, value, now_ms, 0)


def _require_version(state: KeyState | None, version: int | None) -> Version:
    """Return a version, or the newest one if `version` is None. Raise `MissingError` if absent."""
    target = None if state is None else state.newest if version is None else state.find(version)
    if target is None:
        raise MissingError
    return target


KeyChange = PutValue | MarkDeleted | Destroy


def apply(state: KeyState | None, change: KeyChange) -> KeyState | None:
    """Return the key's state after `change`, or None if the key no longer exists.

    A new version evicts the oldest ones beyond the key's version limit.

    A record of an earlier release repeats a version number if damage hid the key from its primary.
    That write was acknowledged, so it replaces the versions from its number on.
    """
    if isinstance(change, PutValue):
        return _add_version(state, Version(change.version, change.created_ms, change.expires_ms))
    match change:
        case MarkDeleted(_, _, at_ms, KeySettings() as settings):  # Only the settings change.
            never_written = Version(0, at_ms, destroyed=True)
            return KeyState(state.versions if state is not None else (never_written,), settings)
        case MarkDeleted(_, number, deleted_ms):
            return _update_version(state, number, deleted_ms=deleted_ms)
        case Destroy(_, 0):  # Version 0 stands for the whole key.
            return None
        case Destroy(_, number):
            return _update_version(state, number, destroyed=True)


def _add_version(state: KeyState | None, version: Version) -> KeyState:
    if state is None:
        return KeyState((version,))
    max_versions = (state.settings or DEFAULT_SETTINGS).max_versions or DEFAULT_MAX_VERSIONS
    previous = state.versions if state.versions[0].number else ()
    if version.number <= state.versions[-1].number:
        previous = tuple(v for v in previous if v.number < version.number)
    return KeyState((*previous, version)[-max_versions:], state.settings)


def _update_version(state: KeyState | None, number: int, **fields: object) -> KeyState | None:
    if state is None:
        return None
    return KeyState(
        tuple(
            msgspec.structs.replace(v, **fields) if v.number == number else v
            for v in state.versions
        ),
        state.settings,
    )
