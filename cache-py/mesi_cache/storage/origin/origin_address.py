"""Comparison of the URLs of origins (external backing stores)."""

from urllib.parse import parse_qsl, urlsplit

DEFAULT_REDIS_PREFIX = "mesi_cache:"
_DEFAULT_PORTS = {"redis": 6379, "rediss": 6379, "http": 80, "https": 443}


def is_same_origin(first: str, second: str) -> bool:
    """Return whether two store names, as recorded in `memory.db`, are spellings of one store."""
    return first == second or _normalize(first) == _normalize(second)


def namespace(url: str) -> str:
    """Return the place of the keys within the server: a database and a prefix, or a path."""
    return ", ".join(map(repr, _normalize(url)[2:]))


def _normalize(name: str) -> tuple[object, ...]:
    if "://" not in name:  # The name of a Redis URL with credentials starts at the host.
        name = f"redis://{name}" if name != "sqlite" else name
    parts = urlsplit(name)
    location = (parts.hostname, parts.port or _DEFAULT_PORTS.get(parts.scheme))
    if not parts.scheme.startswith("redis"):
        return (*location, parts.path.rstrip("/"))
    query = dict(parse_qsl(parts.query, keep_blank_values=True))
    database = int(parts.path.strip("/") or 0)
    return (*location, database, query.get("prefix", DEFAULT_REDIS_PREFIX))
