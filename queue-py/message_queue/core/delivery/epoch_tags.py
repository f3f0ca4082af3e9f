"""The random tags that keep message IDs unique across histories of a cluster (see `core.ids`).

A leader stores its tag as a setting, in the same batch as its first message. A later leader deletes
that setting once no message of the epoch is left.

An ID has room for only the low 24 bits of its epoch. The tag also distinguishes the epochs in which
those bits are equal.
"""

from typing import Final

from message_queue.core.ids import SEQ_BITS, TAG_SHIFT, pack_lsn, tag_lsn, unpack_lsn
from message_queue.core.replication import SetDraft

TAG_PREFIX: Final = "tag/"
NEVER_ISSUED: Final = 1 << 100
"""Adding this to an LSN yields one that no partition has stored."""
_EPOCH_BITS: Final = TAG_SHIFT - SEQ_BITS
_EPOCH_CYCLE: Final = 1 << _EPOCH_BITS


class EpochTags:
    """The tags of one partition's epochs.

    Args:
        epoch: The epoch that this node leads.
        tag: The tag for that epoch. With 0, IDs carry no tag, as in the data of release 0.2.0.
    """

    def __init__(self, epoch: int, tag: int) -> None:
        self._epoch = epoch
        self._tags: dict[int, int] = {}
        """The tags of the current epoch and of all earlier epochs that still hold a put."""
        self._offsets: dict[int, int] = {}
        """For each epoch in `_tags`, the number to add to a tagged LSN to get the real one.

        The key is the part of the tagged LSN above its sequence number, which consists of the tag
        and the low bits of the epoch.
        """
        if not tag:
            # Without a tag, two epochs with the same low bits would issue the same IDs. Use the
            # epoch's high bits instead. They are 0 until the epoch outgrows its 24 bits in the ID.
            tag = epoch >> _EPOCH_BITS
        self._add(epoch, tag)
        self._stored: dict[int, int] = {}
        """The tags that the partition's settings held when this epoch began, by epoch."""
        self.is_proposed = not tag
        """Whether the current tag has been proposed, or does not need to be stored."""

    def _add(self, epoch: int, tag: int) -> None:
        first = pack_lsn(epoch, 0)
        tagged = tag_lsn(first, tag)
        self._tags[epoch] = tag
        self._offsets[tagged >> SEQ_BITS] = first - tagged

    def restore_setting(self, key: str, value: bytes) -> None:
        """Restore a stored tag. Raise `ValueError` if the setting is invalid."""
        self._stored[int(key.removeprefix(TAG_PREFIX), 16)] = int(value, 16)

    def restore_epoch_of(self, lsn: int) -> None:
        """Record that the epoch of `lsn` still holds a put. Restore the settings first."""
        epoch = lsn >> SEQ_BITS
        if epoch not in self._tags:
            self._add(epoch, self._stored.get(epoch, 0))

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
        return tag_lsn(lsn, self._tags.get(lsn >> SEQ_BITS, 0))

    def resolve(self, tagged_lsn: int) -> int:
        """Return the LSN that an ID refers to, or an unused LSN if another history issued it.

        Any tag is accepted for an epoch without messages, because such a request changes nothing.
        """
        offset = self._offsets.get(tagged_lsn >> SEQ_BITS)
        if offset is not None:
            return tagged_lsn + offset
        # No epoch that holds a put has this tag. Assume the latest epoch with the same low bits.
        tag_and_low_bits, seq = unpack_lsn(tagged_lsn)
        epoch = self._epoch - (self._epoch - tag_and_low_bits) % _EPOCH_CYCLE
        # If that epoch is in `_tags`, its tag differs, so another history issued the ID.
        if epoch < 0 or epoch in self._tags:
            return tagged_lsn + NEVER_ISSUED
        return pack_lsn(epoch, seq)
