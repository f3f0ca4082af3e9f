"""Labels that stand for keys in log messages and exceptions.

A key may be a secret, such as a session ID, and logs usually have more readers than the cache.
"""

import re
from hashlib import sha256

# A session ID or a token has at least 64 random bits, which take this many hexadecimal digits.
MIN_SECRET_LENGTH = 16


def label_key(key: str) -> str:
    """Return the first digits of a key's SHA-256, which identify the key but do not reveal it."""
    return f"key sha256:{sha256(key.encode(errors='surrogatepass')).hexdigest()[:12]}"


def redact_long_key(key: str) -> str:
    """Return a short key unchanged, and a digest in place of a key that could hold a token."""
    return key if len(key) < MIN_SECRET_LENGTH else label_key(key).removeprefix("key ")


def redact_key_in_text(text: str, key: str) -> str:
    """Replace a long key in `text` with its digest, also where the key is percent-encoded."""
    # Servers differ in which characters they encode, but all leave letters and digits unchanged.
    fragments = re.findall("[A-Za-z0-9]+", key)
    if len(key) < MIN_SECRET_LENGTH or not all(fragment in text for fragment in fragments):
        return text
    return re.sub("".join(map(_url_pattern, key)), redact_long_key(key), text)


def _url_pattern(character: str) -> str:
    """Return a pattern for a character that is literal, or percent-encoded once or twice."""
    if character.isascii() and character.isalnum():
        return character
    encoded = "".join(f"%(?:25)?{byte:02X}" for byte in character.encode(errors="surrogatepass"))
    return f"(?:(?i:{encoded})|{re.escape(character)})"
