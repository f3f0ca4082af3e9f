"""Labels that stand for keys in log messages and exceptions.

A key may be a secret, such as a session ID, and logs usually have more readers than the cache.
"""

from hashlib import sha256

# A session ID or a token has at least 64 random bits, which take this many hexadecimal digits.
MIN_SECRET_LENGTH = 16


def label_key(key: str) -> str:
    """Return the first digits of a key's SHA-256, which identify the key but do not reveal it."""
    return f"key sha256:{sha256(key.encode(errors='surrogatepass')).hexdigest()[:12]}"


def redact_long_key(key: str) -> str:
    """Return a short key unchanged, and a digest in place of a key that could hold a token."""
    return key if len(key) < MIN_SECRET_LENGTH else label_key(key).removeprefix("key ")
