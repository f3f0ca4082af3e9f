"""Writing and reading large values without blocking the event loop.

`core/keyspace/large_values.py` defines their stored form.
"""

import asyncio
import secrets
import zlib
from collections.abc import Iterable
from functools import partial

import msgspec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from secure_store.api.pipeline.access import VALUE_REMOVED
from secure_store.api.pipeline.request import encode_json
from secure_store.core.keyspace.large_values import (
    UPLOADING,
    Manifest,
    chunks_prefix,
    parse_manifest,
    upload_key,
)
from secure_store.core.keyspace.plan import (
    CheckOp,
    Op,
    OperationFailedError,
    OutcomeUnknownError,
    SetOp,
    Write,
)
from secure_store.node.node import StoreNode
from secure_store.vendor.nodekit.http.errors import ApiError

CHUNK_BYTES = 128 << 10
_NONCE_BYTES = 12


def compress(text: bytes) -> bytes:
    """Compress a value for `upload`. This is slow, so do not call it on the event loop."""
    return zlib.compress(text, level=1)


async def upload(node: StoreNode, key: str, compressed: bytes) -> tuple[Op, ...]:
    """Store the chunks of a value, and return the operations that make it the value of `key`.

    If the caller never performs these operations, the chunks are removed after a few minutes.
    """
    offsets = range(0, len(compressed), CHUNK_BYTES)
    manifest = Manifest(secrets.token_hex(16), len(offsets), AESGCM.generate_key(256))
    cipher, tracker = AESGCM(manifest.chunk_key), upload_key(manifest.upload_id)
    await _write(node, SetOp(tracker, encode_json(key)))
    for index, offset in enumerate(offsets):
        chunk = cipher.encrypt(_nonce(index), compressed[offset : offset + CHUNK_BYTES], None)
        chunk_key = f"{chunks_prefix(manifest.upload_id)}{index}"
        await _write(node, CheckOp(tracker, UPLOADING), SetOp(chunk_key, encode_json(chunk)))
    return SetOp(tracker, encode_json(key), expected=UPLOADING), SetOp(key, manifest.encode())


async def _write(node: StoreNode, *ops: Op) -> None:
    try:
        await node.writes.write(Write(ops))
    except OperationFailedError, OutcomeUnknownError:
        # The value itself is unchanged, whatever becomes of this write.
        raise ApiError(503, "The upload was interrupted", definite=True) from None


async def resolve(node: StoreNode, text: bytes) -> bytes:
    """Return the JSON text that a stored value stands for, which is `text` unless it is large."""
    manifest = parse_manifest(text)
    if manifest is None:
        return text
    return await node.large_reads.read(text, partial(_load, node, manifest))


async def _load(node: StoreNode, manifest: Manifest) -> bytes:
    chunks = []
    for index in range(manifest.chunk_count):
        chunk = node.view.value(f"{chunks_prefix(manifest.upload_id)}{index}", 1)
        if chunk is None:
            raise ApiError(503, VALUE_REMOVED, definite=True)
        chunks.append(chunk)
        await asyncio.sleep(0)
    return await asyncio.to_thread(assemble, manifest, chunks)


def assemble(manifest: Manifest, chunks: Iterable[bytes]) -> bytes:
    """Return the value that the stored chunks make up. The slow steps release the GIL."""
    cipher, decompressor = AESGCM(manifest.chunk_key), zlib.decompressobj()
    parts = []
    for index, chunk in enumerate(chunks):
        compressed = cipher.decrypt(_nonce(index), msgspec.json.decode(chunk, type=bytes), None)
        parts.append(decompressor.decompress(compressed))
    return b"".join(parts)


def _nonce(index: int) -> bytes:
    """Return a chunk's nonce. A counter is safe, because each upload has its own key."""
    return index.to_bytes(_NONCE_BYTES, "big")
