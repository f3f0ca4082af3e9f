"""Labels that stand for keys in log messages.

A key may be a secret, such as a session ID, and logs usually have more readers than the cache.
"""

from hashlib import sha256

from mesi_cache.errors import CacheUnavailable, UnreadableValue


def label_key(key: str) -> str:
    """Return the first digits of a key's SHA-256, which identify the key but do not reveal it."""
    return f"key sha256:{sha256(key.encode(errors='surrogatepass')).hexdigest()[:12]}"


def describe_without_key(error: CacheUnavailable | UnreadableValue) -> str:
    """Return an exception's message, with a label in place of its key."""
    return str(error).replace(repr(error.key), label_key(error.key))
