"""The stored form of values that are too large for one log record, such as Terraform states.

A large value is compressed and split into *chunks*, each of which is an ordinary write to an
internal key. Other requests are served between these writes. A last write stores a *manifest* under
the value's own key, which makes the value visible atomically.

An *upload* key tracks the chunks, so that they can be removed later:

* At version 1, the chunks are being written.
* At version 2, the manifest has been stored.
* Once the key is soft-deleted, no chunk or manifest can be added, and the chunks are being removed.

A Terraform state over 1 MiB is stored in this form, after a separate process has validated and
compressed it. One record of 32 MiB would delay heartbeats and every write behind it. The primary
removes the chunks once no retained version refers to them. A smaller state also takes this form if
it exceeds another limit of ordinary values, such as their depth.
"""

import msgspec

from secure_store.core.internal_keys import CHUNKS_PREFIX, UPLOADS_PREFIX

UPLOADING = 1  # The version of an upload key while the chunks are being written.
# Values from clients are stored without whitespace, so no client can forge a manifest.
MANIFEST_MARK = b" "


class Manifest(msgspec.Struct, frozen=True):
    """The stand-in for a large value.

    The chunks are encrypted with `chunk_key`. Access to the manifest therefore controls access to
    the value.
    """

    upload_id: str
    chunk_count: int
    chunk_key: bytes

    def encode(self) -> bytes:
        """Return the text to store."""
        return MANIFEST_MARK + msgspec.json.encode(self)


def parse_manifest(text: bytes) -> Manifest | None:
    """Return the manifest in a stored value, or None if the value is an ordinary one."""
    return msgspec.json.decode(text, type=Manifest) if text.startswith(MANIFEST_MARK) else None


def upload_key(upload_id: str) -> str:
    """Return the internal key that tracks an upload. Its value is the key of the large value."""
    return UPLOADS_PREFIX + upload_id


def chunks_prefix(upload_id: str) -> str:
    """Return the prefix of the keys of an upload's chunks. The chunk's index follows it."""
    return f"{CHUNKS_PREFIX}{upload_id}/"
