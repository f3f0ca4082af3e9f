"""The fields of a message that the queue stores and delivers, but that never affect a delivery.

`NewMessage` and `MessageMeta` are the peer format and the stored format, so each has these fields
at fixed positions, under the same names. All other code carries one `PassThrough`. DESIGN.md
explains how to add a field.
"""

from __future__ import annotations

from operator import attrgetter
from typing import Any, Final, final

from msgspec import Struct
from msgspec.structs import asdict


@final
class PassThrough(Struct, frozen=True, gc=False):
    """The pass-through fields of a message. Each is encoded JSON, or None if the message lacks it.

    No field has a default. A conversion from or to JSON must construct or unpack the whole
    structure, so that it raises an error until it handles a new field.
    """

    headers: bytes | None
    """The producer's headers."""
    provenance: bytes | None
    """The source of a dead letter or of a topic's message, as JSON object members."""

    def as_keywords(self, **changes: bytes | None) -> dict[str, Any]:
        """Return the fields as arguments for `NewMessage` or `MessageMeta`, with some replaced."""
        return asdict(self) | changes


pass_through_values: Final = attrgetter(*PassThrough.__struct_fields__)
"""Returns the pass-through fields of a `NewMessage` or a `MessageMeta` as a tuple."""
NO_VALUES: Final = (None,) * len(PassThrough.__struct_fields__)
NO_PASS_THROUGH: Final = PassThrough(*NO_VALUES)


def pass_through_of(message: Struct) -> PassThrough:
    """Return the pass-through fields of a `NewMessage` or a `MessageMeta`."""
    values = pass_through_values(message)
    # Messages without any of the fields share one object, which saves memory.
    return NO_PASS_THROUGH if values == NO_VALUES else PassThrough(*values)


def check_format(format_type: type[Struct], other_fields: str) -> None:
    """Raise `TypeError` unless a format has `other_fields` and, in order, the pass-through ones."""
    fields = tuple(
        name for name in format_type.__struct_fields__ if name not in other_fields.split()
    )
    if fields != PassThrough.__struct_fields__:
        raise TypeError(
            f"{format_type.__name__} passes {fields} through, but PassThrough has "
            f"{PassThrough.__struct_fields__}. "
            'See "Adding a message field" in DESIGN.md.'
        )
