"""Detection of the unused chunks of large values. See `core/keyspace/large_values.py`."""

import msgspec

from secure_store.core.internal_keys import UPLOADS_PREFIX
from secure_store.core.keyspace.large_values import (
    UPLOADING,
    chunks_prefix,
    parse_manifest,
    upload_key,
)
from secure_store.core.keyspace.plan import DeleteOp, DestroyOp, Op
from secure_store.storage.view import StoreView

UPLOAD_TIMEOUT_MS = 300_000  # An upload that is not committed by then counts as abandoned.


def upload_ids(view: StoreView) -> list[str]:
    """Return the IDs of all uploads."""
    return [key.removeprefix(UPLOADS_PREFIX) for key, _ in view.scan(UPLOADS_PREFIX, "")]


def plan_removal(view: StoreView, upload_id: str, now_ms: int) -> list[Op]:
    """Return the next operations that remove an upload, or none if the upload is still needed.

    The first call closes the upload, which fails if it has been committed in the meantime. The
    second call removes the chunks. Perform the operations in order, and stop at the first failure.
    """
    tracker = upload_key(upload_id)
    state = view.state(tracker)
    if state is None:
        return []
    if state.newest.deleted_ms:
        return [DestroyOp(key, None) for key in upload_keys(view, upload_id)]
    return [] if is_needed(view, upload_id, now_ms) else [DeleteOp(tracker, state.newest.number)]


def upload_keys(view: StoreView, upload_id: str) -> list[str]:
    """Return the keys of an upload's chunks, followed by the key that tracks them."""
    return [*(key for key, _ in view.scan(chunks_prefix(upload_id), "")), upload_key(upload_id)]


def is_needed(view: StoreView, upload_id: str, now_ms: int) -> bool:
    """Return whether an upload is in progress, or a retained version refers to it."""
    state = view.state(upload_key(upload_id))
    if state is None or state.newest.deleted_ms:
        return False
    if state.newest.number == UPLOADING:
        return now_ms - state.newest.created_ms < UPLOAD_TIMEOUT_MS
    key = msgspec.json.decode(view.value(upload_key(upload_id), UPLOADING) or b"", type=str)
    key_state = view.state(key)
    # A soft-deleted version can be restored, so it still needs its chunks.
    for version in () if key_state is None else key_state.versions:
        # The manifest was stored by the record that committed the upload, at the same time.
        if version.created_ms == state.newest.created_ms and not version.destroyed:
            manifest = parse_manifest(view.value(key, version.number) or b"")
            if manifest is not None and manifest.upload_id == upload_id:
                return True
    return False
