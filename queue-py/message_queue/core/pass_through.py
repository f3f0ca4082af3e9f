"""The fields of a message that the queue stores and delivers, but that never affect a delivery.

`NewMessage` and `MessageMeta` are the peer format and the stored format, so each has these fields
at fixed positions, under the same names. All other code carries one `PassThrough`.

To add a field, such as `sender`:

1. Append `sender: bytes | None` to `PassThrough`. The value is encoded JSON.
2. Append it with the default `None` to the peer format `NewMessage` and the stored format
   `MessageMeta`. The node does not start while these three differ.
3. Accept it in `_MessageOptions` and `_build_message` of `api/schemas.py`.
4. Convert it from and to JSON in `node/rendering.py`, `core/backup_records.py` and
   `sqs/move_tasks.py`. Each of them raises an error until it handles the field. Add the field to
   `_TEXT_DECODERS` in `api/backup.py`, so that a restore validates it.
5. Add two values to `SAMPLES` in `tests/sim/test_pass_through.py`, which fails without them. The
   test follows every field from a producer to a consumer through batching, forwarding, storage,
   dead letters, topics and a backup.
6. Describe the field in `api/response_schemas.py` and in `tests/fixtures/FORMATS.md`, and expose
   it in the Python client. A node of the previous release ignores the field, so it can be lost
   during a rolling upgrade.

A field that affects the delivery, such as a priority, goes into the lists of `check_format` in
`core/delivery/message.py` instead, and into `build_meta` and `build_entry` there.
"""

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
