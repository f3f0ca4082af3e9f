"""HMAC-SHA256 for many short messages under one key."""

import hashlib

_BLOCK_BYTES = 64


class Hmac:
    """An HMAC key with cached inner and outer hash states (RFC 2104, section 4).

    OpenSSL 3 takes longer to set up a key than to hash a short message.
    """

    def __init__(self, key: bytes) -> None:
        short_key = key if len(key) <= _BLOCK_BYTES else hashlib.sha256(key).digest()
        block = short_key.ljust(_BLOCK_BYTES, b"\0")
        self._inner = hashlib.sha256(bytes(b ^ 0x36 for b in block))
        self._outer = hashlib.sha256(bytes(b ^ 0x5C for b in block))

    def digest(self, message: bytes) -> bytes:
        """Return the same result as `hmac.digest(key, message, "sha256")`."""
        inner, outer = self._inner.copy(), self._outer.copy()
        inner.update(message)
        outer.update(inner.digest())
        return outer.digest()
