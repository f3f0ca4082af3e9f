"""What a cache node is told when it starts, on top of what every node is (nodekit/config/settings.py).

A start-up mistake is a `ConfigError`: one line on stderr and exit code 2, before anything was
written.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import get_args
from urllib.parse import parse_qsl, urlsplit

from mesi_cache.core.cache.slots import Policy
from mesi_cache.vendor.nodekit.config import settings
from mesi_cache.vendor.nodekit.config.addresses import (
    Address,
    parse_address,
    parse_advertised_address,
    parse_url,
    parse_urls,
    strip_markdown_links,
)
from mesi_cache.vendor.nodekit.config.settings import (
    CLASSROOM_HELP,
    ConfigError,
    TlsFiles,
    one_of,
    positive_int,
    setting,
    yes_or_no,
)
from mesi_cache.vendor.nodekit.config.settings import (
    bounded_int as whole,
)

__all__ = ["Address", "Config", "ConfigError", "TlsFiles", "parse"]

log = logging.getLogger(__name__)

_NO_SUCH = "expected memory, sqlite:PATH, redis://… or http(s)://…, got {!r}"


def _members(text: str) -> tuple[str, ...]:
    """URLs of members. The seed's own manual names a node among its own peers: that is ignored."""
    try:
        return parse_urls(text)
    except ValueError as e:
        raise ValueError(str(e).replace("an address twice", "a member twice")) from None


def _dialled(text: str) -> tuple[str, str]:
    member, _, where = text.partition("=")
    return parse_url(member), parse_url(where)


def _store(text: str) -> str:
    """Checked as far as that goes without asking it."""
    text = strip_markdown_links(text)
    if text in ("", "memory"):
        return text
    if text.startswith(("redis://", "rediss://", "http://", "https://")):
        _check_store_url(text)
        return text
    path = os.path.expanduser(text.removeprefix("sqlite:"))
    if not text.startswith("sqlite:") or not path:
        raise ValueError(_NO_SUCH.format(text))
    if not Path(path).parent.is_dir():
        raise ValueError(f"no such directory: {Path(path).parent}")
    return f"sqlite:{path}"


def _check_store_url(store: str) -> None:
    parts = urlsplit(store)
    try:
        port = parts.port
    except ValueError:
        port = 0
    if not parts.hostname or port == 0 or parts.fragment:
        raise ValueError(f"expected {parts.scheme}://host, and perhaps a port and a path")
    if parts.scheme in ("redis", "rediss"):
        if find_spec("redis") is None:
            raise ValueError("redis needs redis-py: pip install redis")
        names = {name for name, _ in parse_qsl(parts.query, keep_blank_values=True)}
        if names - {"prefix"}:
            raise ValueError("of the options in a redis URL, only ?prefix= is known")
        if parts.path.strip("/") and not parts.path.strip("/").isdigit():
            raise ValueError("expected redis://host:port/NUMBER")
    elif parts.query or parts.username is not None:
        raise ValueError("an origin's URL takes no query and no user")


@dataclass(frozen=True, kw_only=True)
class Config(settings.NodeConfig):
    """One node's settings."""

    addr: Address = setting(parse_address, "host:port for clients and peers")
    advertise_addr: Address | None = setting(
        parse_advertised_address,
        "where others reach --addr, if that is elsewhere (NAT, published ports)",
        default=None,
        default_text="--addr",
    )
    peers: tuple[str, ...] = setting(
        _members,
        "URLs of the other members, separated by commas; at the first start the same set "
        "everywhere, later only where others may be found",
        default=(),
    )
    join: tuple[str, ...] = setting(
        _members,
        "URL of any member (or several), instead of --peers: become one too; the data "
        "directory is empty",
        default=(),
    )
    capacity: int = setting(positive_int, "lines in the cache", default=1024)
    capacity_bytes: int = setting(
        positive_int,
        "most bytes of values in the cache; one that is larger has it for itself",
        default=256 << 20,
    )
    store: str = setting(
        _store,
        "main memory: sqlite:PATH, memory (forgets at a restart), redis://HOST:PORT/DB, or "
        "the URL of an HTTP origin",
        default="",
        default_text="SQLite in --data_dir",
    )
    lease_ms: int = setting(
        whole(100, 600_000),
        "how long a copy lives without a word from its home: a writer waits "
        "for an unreachable sharer at most so long",
        default=2000,
        classroom_default=9000,
    )
    flush_ms: int = setting(
        positive_int, "how often the write log is synced: what a power cut may cost", default=200
    )
    fsync: str = setting(
        one_of("interval", "always"),
        "when the write log is synced: `interval`, every "
        "--flush_ms, or `always`, before every answer",
        default="interval",
    )
    write_policy: str = setting(
        one_of("back", "through", "back_unsafe"),
        "when the store gets what is written: "
        "`back`, within a second, `through`, before each answer, or `back_unsafe`, within a second "
        "and without a log (a killed home loses what it has not stored yet)",
        default="back",
    )
    policy: Policy = setting(
        one_of(*get_args(Policy)),
        "which line goes when the cache is full: `lru`, exactly, or "
        "`s3fifo` (better with scans and many keys used once)",
        default="lru",
    )
    classroom: bool = setting(yes_or_no, CLASSROOM_HELP, default=False)
    dials: tuple[tuple[str, str], ...] = setting(
        _dialled,
        "http://member=http://where: reach a member through a proxy or tunnel; may be repeated",
        flag="dial",
        many=True,
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        vars(self)["peers"] = tuple(peer for peer in self.peers if peer != self.url)
        vars(self)["join"] = tuple(member for member in self.join if member != self.url)
        if self.join and self.peers:
            raise ConfigError("--join: is instead of --peers")
        for flag, urls in (("--peers", self.peers), ("--join", self.join)):
            for url in urls:
                if url.replace("//localhost:", "//127.0.0.1:") == self.url:
                    raise ConfigError(f"{flag}: {url} is this node: spell members as in --addr")
        for member, _ in self.dials:
            if member not in self.peers:
                raise ConfigError(f"--dial: {member} is not among --peers")
        if self.write_policy == "back_unsafe" and self.fsync == "always":
            raise ConfigError("--fsync: always has no log to sync under --write_policy=back_unsafe")

    @property
    def url(self) -> str:
        """Where others reach this node."""
        return f"{self.scheme}://{self.advertise_addr or self.addr}"

    @property
    def dial(self) -> Mapping[str, str]:
        """Where to reach a member, if not at its URL."""
        return dict(self.dials)

    @property
    def members(self) -> tuple[str, ...]:
        """Every member's URL, this node's included, in an order that all members share."""
        return tuple(sorted({self.url, *self.peers}))


def parse(argv: Sequence[str], environ: Mapping[str, str] = os.environ) -> Config:
    """`read`, and `warn`."""
    config = read(argv, environ)
    warn(config)
    return config


def read(argv: Sequence[str], environ: Mapping[str, str] = os.environ) -> Config:
    """Read and validate `argv`; raises ConfigError (bad flag, file, or combination of them)."""
    config = settings.load(Config, argv, environ, "MESI_CACHE", "One node of the coherent cache.")
    config.require_cluster_secret("--addr", config.addr)
    return config


def warn(config: Config) -> None:
    """Log what is allowed, but seldom meant."""
    if config.lacks_tokens(config.addr):
        log.warning(
            "clients need no token (--tokens_file): whoever reaches %s can do everything",
            config.addr,
        )
    for url in (*config.peers, *config.join):
        if not url.startswith(f"{config.scheme}:"):
            log.warning(
                "%s is named, but this node speaks %s: do all have --tls_cert, or none?",
                url,
                config.scheme,
            )
    if config.addr.is_wildcard and not config.advertise_addr and (config.peers or config.join):
        log.warning("others cannot dial %s: name this node by --advertise_addr", config.addr)
