"""The random tags that keep message IDs unique across histories of a cluster (see `core.ids`).

A leader stores its tag as a setting, in the same batch as its first message. A later leader deletes
that setting once no message of the epoch is left.
"""

from __future__ import annotations

from typing import Final

from message_queue.core.ids import LSN_MASK, SEQ_BITS, TAG_SHIFT
from message_queue.core.replication import SetDraft

TAG_PREFIX: Final = "tag/"
NEVER_ISSUED: Final = 1 << 100
"""Adding this to an LSN yields one that no partition has stored."""


class EpochTags:
    """The tags of one partition's epochs.

    Args:
        epoch: The epoch that this node leads.
        tag: The tag for that epoch. With 0, IDs have the form that earlier releases issue.
    """

    def __init__(self, epoch: int, tag: int) -> None:
        self._epoch = epoch
        self._tags = {epoch: tag}
        """The tags of the current epoch and of all earlier epochs that still hold a put."""
        self._stored: dict[int, int] = {}
        self.is_proposed = not tag
        """Whether the current tag has been proposed, or does not need to be stored."""

    def restore_setting(self, key: str, value: bytes) -> None:
        """Restore a stored tag. Raise `ValueError` if the setting is invalid."""
        self._stored[int(key.removeprefix(TAG_PREFIX), 16)] = int(value, 16)

    def restore_epoch_of(self, lsn: int) -> None:
        """Record that the epoch of `lsn` still holds a put. Restore the settings first."""
        epoch = lsn >> SEQ_BITS
        self._tags.setdefault(epoch, self._stored.get(epoch, 0))

    def drafts(self) -> list[SetDraft]:
        """Return the changes that store the current tag and delete the unused ones."""
        current = SetDraft(f"{TAG_PREFIX}{self._epoch:x}", b"%x" % self._tags[self._epoch])
        unused = [epoch for epoch in self._stored if epoch not in self._tags]
        return [current, *[SetDraft(f"{TAG_PREFIX}{epoch:x}", b"") for epoch in unused]]

    def on_reject(self) -> None:
        """Record that the batch with the `drafts` was not stored."""
        self.is_proposed = False

    def tagged(self, lsn: int) -> int:
        """Return the LSN of a held message with the tag that its ID carries."""
        return self._tags.get(lsn >> SEQ_BITS, 0) << TAG_SHIFT | lsn

    def resolve(self, tagged_lsn: int) -> int:
        """Return the LSN that an ID refers to, or an unused LSN if another history issued it.

        Any tag is accepted for an epoch without messages, because such a request changes nothing.
        """
        lsn, tag = tagged_lsn & LSN_MASK, tagged_lsn >> TAG_SHIFT
        return lsn if self._tags.get(lsn >> SEQ_BITS, tag) == tag else lsn + NEVER_ISSUED
