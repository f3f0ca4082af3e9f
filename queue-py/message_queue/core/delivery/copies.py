"""The rules by which a published message becomes a message of a subscribed queue.

Every copy passes through the two steps in this module, whichever API published it or created its
subscription. `LoggedMessage.copy_for` runs at the topic's leader and builds the copy. `admit` runs
at the queue's leader, which alone knows the current settings.

The group ID of an SNS message travels in `GROUP_HEADER`. It orders the copy in a FIFO queue, and
only labels it in a standard SQS queue. In any other queue, it orders the copy if the topic is FIFO,
because the native API's consumers rely on that.

A copy's delay, TTL and retention all count from the publish, so the time that it spends in the
topic's log extends none of them. `lifetimes` has the rule for a delay that outlasts the copy.

A full queue skips expired copies without needing space, so its retention also bounds the topic's
log. Converting the retention into a TTL would cost an entry in memory for every copy.
"""

from typing import Final
from uuid import NAMESPACE_URL, uuid5

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from message_queue.core.delivery.message import Settings, expiry_ms, is_fifo
from message_queue.core.operations import NewMessage, Subscription

SEPARATOR: Final = "\0"
"""A character that no name contains."""
GROUP_HEADER: Final = "AWS.MessageGroupId"
"""The header that holds an SQS or SNS group ID. Only `group_id` affects the order of delivery."""
AGE_STEP_MS: Final = 100
"""A copy's age is rounded down to a multiple of this, so that copies can share their metadata.

A delayed copy keeps its exact age. Otherwise a delay as long as the retention would seem to end a
few milliseconds before it, and the copy would expire before a consumer could receive it.
"""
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
    deferred: str = ""
    """Those of `targets` whose filters were not matched. Only release 0.5.0 wrote any."""
    attributes: bytes | None = None
    """The `Publication.attributes` for the filters of `deferred`."""

    def is_deferred_for(self, queue: str) -> bool:
        """Return whether the queue's filter must be matched before the queue receives a copy."""
        return f"{SEPARATOR}{queue}{SEPARATOR}" in self.deferred

    def is_for(self, queue: str) -> bool:
        """Return whether the queue's subscription matched the message, or may still match it."""
        return f"{SEPARATOR}{queue}{SEPARATOR}" in self.targets

    def copy_for(
        self, queue: str, options: Subscription, topic: str, entry_id: str, now_ms: int
    ) -> NewMessage | None:
        """Return a queue's copy, or None if the message's own TTL has ended.

        `entry_id` is the message ID of this entry in the topic's log.
        """
        message = self.envelope if options.envelope and self.envelope else self.message
        age_ms = max(0, now_ms - self.published_ms)
        ttl_ms = expiry_ms(0, message.ttl_ms, message.delay_ms)
        if 0 < ttl_ms <= age_ms:
            return None
        if self.provisional_id and message is self.envelope:
            final_id = publication_id(entry_id).encode()
            message = replace(
                message, body=message.body.replace(self.provisional_id.encode(), final_id, 1)
            )
        if self.envelope is not None:
            message = _with_sns_group(message, queue, options)
        return replace(
            message,
            delay_ms=max(0, message.delay_ms - age_ms),
            ttl_ms=max(0, ttl_ms - age_ms),
            dedupe_id=None,
            provenance=b'"topic":' + msgspec.json.encode(topic),
            age_ms=age_ms if message.delay_ms else age_ms - age_ms % AGE_STEP_MS,
        )


logged_message_decoder: Final = msgspec.msgpack.Decoder(LoggedMessage)


def admit(message: NewMessage, queue: str, settings: Settings, wall_ms: int) -> NewMessage | None:
    """Apply a queue's settings to a copy. Return None if the retention has expired it.

    A restored message that was already in its queue is not a copy, and is returned unchanged.
    """
    age_ms = message.age_ms
    if age_ms is None:
        return message
    if settings.follows_sqs and not is_fifo(queue) and message.group_id and _sns_group(message):
        message = replace(message, group_id=None)
    # A restore starts the retention of a pending copy again, but not its delay.
    elapsed_ms = max(0, wall_ms - message.wall_ms) if message.wall_ms else age_ms
    if (delay_ms := settings.delay_ms - elapsed_ms) > message.delay_ms:
        return replace(message, delay_ms=delay_ms)
    is_too_old = settings.retention_ms is not None and settings.retention_ms <= age_ms
    return None if is_too_old and not message.delay_ms else message


def publication_id(entry_id: str) -> str:
    """Return the SNS message ID of a log entry.

    It is a hash, because a client could use the entry's own ID to ack the entry.

    A dedupe mark refers to the entry, so a duplicate receives the ID of its original. An ID derived
    from the dedupe ID would repeat after five minutes, and consumers would discard the new message.
    """
    return str(uuid5(NAMESPACE_URL, entry_id))


def _sns_group(message: NewMessage) -> str | None:
    """Return the group ID in a message's `GROUP_HEADER`, if it has one."""
    if message.headers is None or GROUP_HEADER.encode() not in message.headers:
        return None
    text = bytes(_headers_decoder.decode(message.headers).get(GROUP_HEADER, msgspec.Raw()))
    return msgspec.json.decode(text, type=str) if text.startswith(b'"') else None


def _with_sns_group(message: NewMessage, queue: str, options: Subscription) -> NewMessage:
    """Apply the rules for an SNS group ID that need none of the queue's settings."""
    if is_fifo(queue):
        return replace(message, group_id=message.group_id or _sns_group(message))
    if message.group_id is None:
        return message
    headers = {**_headers_decoder.decode(message.headers or b"{}"), GROUP_HEADER: message.group_id}
    # Only SNS's `Subscribe` sets `must_exist`, and it treats every queue as an SQS queue.
    group_id = None if options.must_exist else message.group_id
    return replace(message, group_id=group_id, headers=msgspec.json.encode(headers))
