"""The flags of a cache node, in addition to the common ones in nodekit's settings module.

An invalid configuration raises `ConfigError` before anything is written to disk. The server prints
it as one line on stderr and exits with status 2.
"""

import logging
import os
import ssl
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from pathlib import Path
from typing import NoReturn, get_args
from urllib.parse import parse_qsl, unquote_plus, urlsplit

from mesi_cache.core.settings import Policy
from mesi_cache.vendor.nodekit.config import settings
from mesi_cache.vendor.nodekit.config.access import Access, choose_access
from mesi_cache.vendor.nodekit.config.address_settings import (
    addr_setting,
    advertise_addr_setting,
    choose_peers_or_join,
    join_setting,
    peers_setting,
)
from mesi_cache.vendor.nodekit.config.addresses import (
    Address,
    parse_url,
    parse_urls,
    strip_markdown_links,
    with_scheme,
)
from mesi_cache.vendor.nodekit.config.settings import (
    ConfigError,
    TlsFiles,
    bounded_int,
    one_of,
    positive_int,
    setting,
    yes_or_no,
)
from mesi_cache.vendor.nodekit.config.tls import describe_load_error

__all__ = ["Address", "Config", "ConfigError", "TlsFiles", "parse"]

log = logging.getLogger(__name__)

_ORIGIN_SCHEMES = ("redis://", "rediss://", "http://", "https://")
# The options of an origin's URL, as redis-py names them. None turns off the verification of the
# server's certificate.
_TLS_OPTIONS = ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile")


def _parse_dial(text: str) -> tuple[str, str]:
    """Parse a `--dial` value, MEMBER=PROXY, into the member's URL and the proxy's URL."""
    member, _, target = text.partition("=")
    return parse_url(member), parse_url(target)


def _parse_store(text: str) -> str:
    """Validate `--store` as far as possible without connecting to it."""
    text = strip_markdown_links(text)
    if text == "memory":
        return text
    if text.startswith(_ORIGIN_SCHEMES):
        _check_origin_url(text)
        return text
    path = os.path.expanduser(text.removeprefix("sqlite:"))
    if not text.startswith("sqlite:") or not path:
        raise ValueError(f"expected memory, sqlite:PATH, redis://… or http(s)://…, got {text!r}")
    if not Path(path).parent.is_dir():
        raise ValueError(f"no such directory: {Path(path).parent}")
    return f"sqlite:{path}"


def _check_origin_url(url: str) -> None:
    """Raise `ValueError` if the URL is invalid or one of its files cannot be loaded.

    The message does not quote the URL, which may contain a password.
    """
    url, tls_files = split_tls_files(url)
    parts = urlsplit(url)
    try:
        port = parts.port
    except ValueError:
        port = 0  # Not a valid port number, so the check below rejects the URL.
    if not parts.hostname or port == 0 or parts.fragment:
        raise ValueError(f"expected {parts.scheme}://host, optionally with a port and a path")
    tls_options = f"{', '.join(_TLS_OPTIONS)} for TLS"
    if parts.scheme in ("redis", "rediss"):
        if find_spec("redis") is None:
            raise ValueError("Redis requires redis-py: pip install redis")
        if any(name != "prefix" for name, _ in parse_qsl(parts.query, keep_blank_values=True)):
            raise ValueError(f"a Redis URL accepts only the option prefix, and {tls_options}")
        if parts.path.strip("/") and not parts.path.strip("/").isdigit():
            raise ValueError("expected redis://host:port/NUMBER")
    elif parts.query or parts.username is not None:
        raise ValueError(f"an origin's URL accepts no user name, and no options but {tls_options}")
    if tls_files and parts.scheme in ("redis", "http"):
        raise ValueError(f"{', '.join(tls_files)}: use {parts.scheme}s:// to connect with TLS")
    if tls_files:
        create_tls_context(tls_files)


def split_tls_files(url: str) -> tuple[str, dict[str, str]]:
    """Return the URL without its TLS options, and the path that each of those options names.

    The rest of the URL keeps its spelling, because a data directory records it.
    """
    address, _, query = url.partition("?")
    tls_files, other_options = {}, []
    for option in query.split("&"):
        name, _, path = option.partition("=")
        if name in _TLS_OPTIONS:
            tls_files[name] = unquote_plus(path)
        else:
            other_options.append(option)
    return f"{address}?{'&'.join(other_options)}".removesuffix("?"), tls_files


def create_tls_context(tls_files: Mapping[str, str]) -> ssl.SSLContext:
    """Create a context that trusts the system's certificates, and add `tls_files` to it.

    Raises:
        ValueError: A file cannot be loaded.
    """
    ca_certs, certfile, keyfile = map(tls_files.get, _TLS_OPTIONS)
    context = ssl.create_default_context()
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # It rejects a CA from `openssl req -x509`.
    try:
        if ca_certs is not None:
            context.load_verify_locations(ca_certs)
    except OSError as e:
        reason = describe_load_error(e)
        raise ValueError(f"cannot load ssl_ca_certs={ca_certs} as a PEM file: {reason}") from None
    try:
        if certfile is not None:
            context.load_cert_chain(certfile, keyfile, _reject_passphrase)
        elif keyfile is not None:
            raise ValueError("ssl_keyfile needs its certificate in ssl_certfile")
    except OSError as e:
        files = f"ssl_certfile={certfile} and ssl_keyfile={keyfile or '(not set)'}"
        raise ValueError(f"cannot load {files} as PEM files: {describe_load_error(e)}") from None
    return context


def _reject_passphrase() -> NoReturn:
    """Fail on an encrypted key. Without this callback, OpenSSL would prompt on the terminal."""
    raise ValueError("ssl_keyfile is encrypted: decrypt it with `openssl pkey -in KEY -out NEW`")


@dataclass(frozen=True, kw_only=True)
class Config(settings.NodeConfig):
    """The configuration of one cache node."""

    addr: Address = addr_setting()
    advertise_addr: Address | None = advertise_addr_setting()
    peers: tuple[str, ...] = peers_setting(
        "A node without --join may omit itself. After the first start, the list is only used to "
        "find members that have moved.",
        parse_urls,
    )
    join: tuple[str, ...] = join_setting(parse=parse_urls)
    capacity: int = setting(positive_int, "Maximum number of cached lines.", default=1024)
    capacity_bytes: int = setting(
        positive_int,
        "Maximum total size of cached values. A larger value is cached on its own.",
        default=256 << 20,
    )
    copies: int | None = setting(
        bounded_int(1, 2),
        "Number of members that store each key. With 2, a backup takes over when a key's home "
        "fails. The cluster switches once all members agree, and each node remembers the value.",
        default=None,
        classroom_default=1,
        default_text="2 for a new cluster of three or more members, otherwise 1",
    )
    store_bytes: int | None = setting(
        positive_int,
        "Maximum total size of the keys and values that this node stores, including backups. "
        "Each key counts with its length, its value's length and 100 bytes of overhead. Beyond the "
        "limit, or if the disk is nearly full, the least recently used values are deleted. A value "
        "that is larger than the limit is deleted right after it is written.",
        default=None,
        default_text="no limit",
    )
    store: str = setting(
        _parse_store,
        "Backing store: sqlite:PATH, memory (lost on restart), redis://HOST:PORT/DB, or the "
        "URL of an HTTP origin. A rediss:// or https:// URL accepts the options ssl_ca_certs, "
        "ssl_certfile and ssl_keyfile, as in ?ssl_ca_certs=ca.pem.",
        default="",
        default_text="SQLite in --data_dir",
    )
    store_moved: bool = setting(
        yes_or_no,
        "Confirm that --store is a new address of the Redis server or HTTP origin that this node "
        "used before, with the same data. Later starts do not need this flag.",
        default=False,
    )
    lease_ms: int = setting(
        bounded_int(100, 600_000),
        "How long a copy stays valid without renewal. This is also the longest time that a "
        "write waits for an unreachable sharer, and the time until a backup takes over.",
        default=2000,
        classroom_default=9000,
    )
    fsync: str = setting(
        one_of("commit", "always", "interval"),
        "When a write reaches this node's disk: `commit` (before the response), `always` (like "
        "commit, and the disk also keeps a copy of each value in Redis, to write it again after a "
        "crash, a failover or a FLUSHALL), or `interval` (within --flush_ms, so a power failure "
        "can undo acknowledged writes).",
        default="commit",
    )
    flush_ms: int = setting(
        positive_int, "Interval between syncs of the write log with --fsync=interval.", default=200
    )
    write_policy: str = setting(
        one_of("back", "through", "back_unsafe"),
        "When writes reach the store: `back` (within a second), `through` (before the "
        "response), or `back_unsafe` (like back but without a log, so a crash loses unsaved "
        "writes).",
        default="back",
    )
    policy: Policy = setting(
        one_of(*get_args(Policy)),
        "Eviction policy: `lru` (exact) or `s3fifo` (better for scans and keys that are used "
        "only once).",
        default="lru",
    )
    dials: tuple[tuple[str, str], ...] = setting(
        _parse_dial,
        "Connect to a member through a proxy or tunnel, written as MEMBER=PROXY. May be repeated.",
        flag="dial",
        many=True,
    )

    access: Access = field(init=False)

    def __post_init__(self) -> None:
        super().__post_init__()
        vars(self)["access"] = choose_access(self, self.addr, self.advertise_addr or self.addr)
        listed_urls = tuple(with_scheme(address, self.scheme) for address in self.peers)
        # The dataclass is frozen, so the fields are assigned through `vars`.
        vars(self)["peers"] = self._other_urls("--peers", self.peers)
        vars(self)["join"] = self._other_urls("--join", self.join)
        vars(self)["dials"] = tuple(
            (with_scheme(member, self.scheme), with_scheme(proxy, self.scheme))
            for member, proxy in self.dials
        )
        for flag, urls in (("--peers", self.peers), ("--join", self.join)):
            for url in urls:
                if url.replace("//localhost:", "//127.0.0.1:") == self.url:
                    raise ConfigError(f"{flag}: {url} is this node: write its address as in --addr")
        if self.peers and self.join:  # A list that names only this node counts as absent.
            peers, join = choose_peers_or_join(listed_urls, self.join, {self.url})
            vars(self).update(peers=self._other_urls("--peers", peers), join=join)
        for member, _ in self.dials:
            if member not in self.peers:
                raise ConfigError(f"--dial: {member} is not among --peers")
        if self.write_policy == "back_unsafe" and self.fsync == "always":
            raise ConfigError(
                "--fsync: always needs a write log, which --write_policy=back_unsafe disables"
            )
        if self.has_origin and self.copies == 2:
            raise ConfigError(
                "--copies: 2 needs SQLite or memory as --store, because a failed home could "
                "still overwrite newer values in Redis or at an HTTP origin"
            )
        if self.has_origin and self.store_bytes is not None:
            raise ConfigError(
                "--store_bytes: cannot limit Redis or an HTTP origin: set a limit in that store"
            )

    def _other_urls(self, flag: str, addresses: Sequence[str]) -> tuple[str, ...]:
        """Return complete URLs, without this node's, so that all nodes can have the same list."""
        urls = [with_scheme(address, self.scheme) for address in addresses]
        if len(set(urls)) != len(urls):
            raise ConfigError(f"{flag}: the list contains a duplicate address")
        return tuple(url for url in urls if url != self.url)

    def resolve_paths(self, directory: Path) -> Config:
        """Return a copy whose data directory and SQLite file are relative to `directory`."""
        store = self.store
        if store.startswith("sqlite:"):
            store = f"sqlite:{directory / store.removeprefix('sqlite:')}"
        return replace(self, data_dir=directory / self.data_dir, store=store)

    @property
    def has_origin(self) -> bool:
        """Whether the values are stored in Redis or at an HTTP origin."""
        return self.store.startswith(_ORIGIN_SCHEMES)

    @property
    def has_http_origin(self) -> bool:
        """Whether the values are stored at an HTTP origin, where each key is a URL path."""
        return self.store.startswith(("http://", "https://"))

    @property
    def is_durable(self) -> bool:
        """Whether the node logs its writes, so that they survive a crash of its process."""
        return self.store != "memory" and self.write_policy != "back_unsafe"

    @property
    def syncs_writes(self) -> bool:
        """Whether the node syncs each write before it acknowledges it."""
        return self.is_durable and (self.fsync != "interval" or self.write_policy == "through")

    @property
    def url(self) -> str:
        """The URL at which other members reach this node."""
        return f"{self.scheme}://{self.advertise_addr or self.addr}"

    @property
    def dial(self) -> Mapping[str, str]:
        """The proxy URL of each member that is not dialed directly."""
        return dict(self.dials)

    @property
    def members(self) -> tuple[str, ...]:
        """The sorted URLs of all members, including this node."""
        return tuple(sorted({self.url, *self.peers}))


def parse(argv: Sequence[str], environ: Mapping[str, str] = os.environ) -> Config:
    """Read the configuration and log any warnings about it."""
    config = read(argv, environ)
    warn(config)
    return config


def read(argv: Sequence[str], environ: Mapping[str, str] = os.environ) -> Config:
    """Read the configuration from `argv` and `environ`, or raise `ConfigError`."""
    return settings.load(Config, argv, environ, "MESI_CACHE", "Run one node of the coherent cache.")


def warn(config: Config) -> None:
    """Log warnings about settings that are valid but probably unintended."""
    for url in (*config.peers, *config.join):
        if not url.startswith(f"{config.scheme}:"):
            log.warning(
                "peer %s does not use this node's scheme, %s: set --tls_cert on all nodes or on "
                "none",
                url,
                config.scheme,
            )
    if config.addr.is_wildcard and not config.advertise_addr and (config.peers or config.join):
        log.warning(
            "peers cannot connect to the wildcard address %s: set --advertise_addr", config.addr
        )
