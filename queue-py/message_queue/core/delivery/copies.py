"""The rules by which a published message becomes a message of a subscribed queue.

Every copy passes through the two steps in this module, whichever API published it or created its
subscription. `LoggedMessage.copy_for` runs at the topic's leader and applies the rules that follow
from the queue's name. `admit` runs at the queue's leader, which alone knows the current settings.

A copy's delay, TTL and retention all count from the publish, so the time that it spends in the
topic's log extends none of them.
"""

from __future__ import annotations

from typing import Final
from uuid import NAMESPACE_URL, uuid5

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from message_queue.core.delivery.message import Settings, is_fifo
from message_queue.core.operations import NewMessage

SEPARATOR: Final = "\0"
"""A character that no name contains."""
GROUP_HEADER: Final = "AWS.MessageGroupId"
"""The header that holds an SQS or SNS group ID that does not affect the order of delivery."""
AGE_STEP_MS: Final = 100
"""A copy's age is rounded down to a multiple of this, so that copies can share their metadata."""
_json = msgspec.json.Encoder()
_headers_decoder = msgspec.json.Decoder(dict[str, msgspec.Raw])


class LoggedMessage(Struct, frozen=True, array_like=True):
    """The body of an entry in a topic's log."""

    targets: str
    """The queues that receive the message, each enclosed in `SEPARATOR`."""
    published_ms: int
    """The cluster time of the publish."""
    message: NewMessage
    envelope: NewMessage | None = None
    """The message in SNS's JSON envelope. It exists if and only if SNS published the message."""
    provisional_id: str = ""
    """See `Publication.provisional_id`."""

    def is_for(self, queue: str) -> bool:
        """Return whether the queue's subscription matched the message."""
        return f"{SEPARATOR}{queue}{SEPARATOR}" in self.targets

    def copy_for(
        self, queue: str, topic: str, entry_id: str, wants_envelope: bool, now_ms: int
    ) -> NewMessage | None:
        """Return a queue's copy, or None if the message's own TTL has ended.

        `entry_id` is the message ID of this entry in the topic's log.
        """
        message = self.envelope if wants_envelope and self.envelope else self.message
        age_ms = max(0, now_ms - self.published_ms)
        if 0 < message.ttl_ms <= age_ms:
            return None
        if self.provisional_id and message is self.envelope:
            final_id = publication_id(entry_id).encode()
            message = replace(
                message, body=message.body.replace(self.provisional_id.encode(), final_id, 1)
            )
        if self.envelope is not None:
            message = _apply_sns_group(message, queue)
        return replace(
            message,
            delay_ms=max(0, message.delay_ms - age_ms),
            ttl_ms=max(0, message.ttl_ms - age_ms),
            dedupe_id=None,
            origin=b'"topic":' + _json.encode(topic),
            age_ms=age_ms - age_ms % AGE_STEP_MS,
        )


logged_message_decoder: Final = msgspec.msgpack.Decoder(LoggedMessage)


def admit(message: NewMessage, settings: Settings) -> NewMessage | None:
    """Apply a queue's settings to a copy. Return None if the copy is older than the retention.

    A message that is not a copy, such as one from a backup, is returned unchanged.
    """
    if message.age_ms is None:
        return message
    if settings.retention_ms is not None and settings.retention_ms <= message.age_ms:
        return None
    delay_ms = settings.delay_ms - message.age_ms
    return replace(message, delay_ms=delay_ms) if delay_ms > message.delay_ms else message


def publication_id(entry_id: str) -> str:
    """Return the SNS message ID of a log entry.

    It is a hash, because a client could use the entry's own ID to ack the entry.
    """
    return str(uuid5(NAMESPACE_URL, entry_id))


def _apply_sns_group(message: NewMessage, queue: str) -> NewMessage:
    """Make an SNS group ID order the message in a FIFO queue, and only label it in any other."""
    if is_fifo(queue):
        if message.group_id is not None or GROUP_HEADER.encode() not in (message.headers or b""):
            return message
        group = _headers_decoder.decode(message.headers or b"{}").get(GROUP_HEADER)
        return replace(message, group_id=msgspec.json.decode(group, type=str) if group else None)
    if message.group_id is None:
        return message
    headers = {**_headers_decoder.decode(message.headers or b"{}"), GROUP_HEADER: message.group_id}
    return replace(message, group_id=None, headers=_json.encode(headers))
