"""Encrypted pagination cursors for `/list`.

The `next` field of a page is normally its last key. If the page ends among keys that the caller may
not list, `next` must not reveal one of them. It is then encrypted with a key derived from the
cluster's token key, so that either node can decrypt it. Padding hides the length.
"""

import base64
import binascii
import hmac
import os

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from secure_store.core.access.policy import MAX_KEY_BYTES
from secure_store.storage.keyring import NONCE_BYTES

_PREFIX = "~"


def encrypt_cursor(token_key: bytes, key: str) -> str:
    """Return an opaque cursor for `key`."""
    nonce = os.urandom(NONCE_BYTES)
    padded = key.encode().ljust(MAX_KEY_BYTES, b"\0")
    return _PREFIX + base64.urlsafe_b64encode(
        nonce + _cipher(token_key).encrypt(nonce, padded, None)
    ).decode().rstrip("=")


def decrypt_cursor(token_key: bytes, text: str) -> str | None:
    """Return the key in an encrypted cursor, or None if `text` is not one."""
    if not text.startswith(_PREFIX):
        return None
    try:
        raw = base64.urlsafe_b64decode(text[1:] + "=" * (-len(text[1:]) % 4))
        nonce, ciphertext = raw[:NONCE_BYTES], raw[NONCE_BYTES:]
        return _cipher(token_key).decrypt(nonce, ciphertext, None).rstrip(b"\0").decode()
    except InvalidTag, binascii.Error, ValueError:
        return None


def _cipher(token_key: bytes) -> AESGCM:
    return AESGCM(hmac.digest(token_key, b"cursor", "sha256"))
