"""Flags and variables -> one frozen, validated `Config`. Nothing else reads the node's.

A start-up mistake is a `ConfigError`: one line on stderr and exit code 2, before anything was
written.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from secure_store.core.messages import Mode
from secure_store.vendor.nodekit.config import addresses, settings
from secure_store.vendor.nodekit.config.addresses import Address as Address
from secure_store.vendor.nodekit.config.settings import (
    CLASSROOM_HELP,
    LOG_LEVEL,
    LOG_LEVEL_HELP,
    existing_file,
    one_of,
    path,
    positive_int,
    setting,
    yes_or_no,
)
from secure_store.vendor.nodekit.config.settings import ConfigError as ConfigError
from secure_store.vendor.nodekit.system import process

PREFIX = "SECURE_STORE_NODE"  # (SECURE_STORE_CERT is a client's)
MAX_NAME_BYTES = 64
DEFAULT_CERT = "server.crt"
DEFAULT_KEY = "server.key"
ABOUT = "One node of the secure key-value store. Operator's commands:\n"
COMMANDS = "cert|key|token|policy|audit|backup|restore|promote|quarantine|doctor --help"


def typed(command: str) -> str:
    """An operator's command as people type it here: after `main.py`, or after `secure-store`."""
    return f"{process.program.removesuffix(' serve')} {command}"


def _name(text: str) -> str:
    """A node name: 1-64 bytes of letters, digits, `.`, `_`, `-`, not starting with a dot.

    It becomes a folder name and stands in log lines, so nothing else is allowed in it.
    """
    ok = text and len(text.encode()) <= MAX_NAME_BYTES and not text.startswith(".")
    if not (ok and all(c.isascii() and (c.isalnum() or c in "._-") for c in text)):
        raise ValueError(f"expected 1-64 letters, digits, '.', '_' or '-', got {text!r}")
    return text


def _url(text: str) -> str:
    """`https://host:port`, nothing more."""
    try:
        url = addresses.parse_url(text)
    except ValueError as e:
        raise ValueError(str(e).replace("http://", "https://")) from None
    if not url.startswith("https://"):
        raise ValueError(f"expected https://host:port, got {text!r}")
    return url


@dataclass(frozen=True, kw_only=True)
class Config:
    node_id: str = setting(_name, "name of this node, unique in the pair", flag="id")
    addr: Address = setting(addresses.parse_address, "host:port for clients and for the other node")
    replica: str | None = setting(
        _url, "https://host:port of the replica: this node is the primary", default=None
    )
    primary: str | None = setting(
        _url,
        "https://host:port of the primary: this node is its replica, and never founds a "
        "store of its own",
        default=None,
    )
    mode: Mode | None = setting(
        lambda text: Mode(one_of("available", "strict")(text)),
        "while the replica is away: go on alone and say so (available), or refuse writes (strict)",
        flag="replication",
        default=None,
        default_text="what the pair runs already, at first available",
    )
    cert: Path = setting(
        path,
        "PEM certificate; made at start on loopback if absent",
        default=None,
        default_text=DEFAULT_CERT,
    )
    key: Path = setting(path, "PEM private key of --cert", default=None, default_text=DEFAULT_KEY)
    make_cert: bool = False  # it may be made at start if both files are absent
    peer_certs: tuple[Path, ...] = setting(
        path,
        "certificate that the other node may present; many times, so that old and new "
        "overlap during a rotation",
        flag="peer_cert",
        many=True,
        default_text="this node's own",
    )
    tls_min: str = setting(
        one_of("1.2", "1.3"),
        "oldest TLS version; 1.2 with forward-secret, authenticated ciphers "
        "only; 1.3 if every client has it",
        default="1.2",
    )
    tokens_file: Path | None = setting(
        existing_file, "JSON list of static tokens; turns the demo tokens off", default=None
    )
    policies_file: Path | None = setting(
        existing_file,
        "JSON object: role -> rules, used until a policy of that role is put",
        default=None,
    )
    master_key_file: Path | None = setting(
        existing_file,
        "base64 of 32 bytes, mode 0600; made at first start on loopback if not given",
        default=None,
        default_text="<data_dir>/master.key",
    )
    data_dir: Path = setting(
        path, "where this node keeps its data", default=None, default_text="data/<id>"
    )
    audit_files: tuple[Path, ...] = setting(
        path,
        "audit log; many times for copies",
        flag="audit_file",
        many=True,
        default_text="<data_dir>/audit/audit.log",
    )
    audit_keys: str = setting(
        one_of("plain", "hmac"), "how key names stand in the audit log", default="plain"
    )
    url: str = setting(
        _url,
        "https://host:port at which the other node reaches this one",
        flag="advertise_url",
        default="",
        default_text="https://<addr>",
    )
    max_body_bytes: int = setting(positive_int, "largest request body", default=2 << 20)
    log_format: str = setting(one_of("text", "json"), "lines on stderr", default="text")
    log_level: str = setting(LOG_LEVEL, LOG_LEVEL_HELP, default="info", classroom_default="lecture")
    classroom: bool = setting(yes_or_no, CLASSROOM_HELP, default=False)

    def __post_init__(self) -> None:
        own_url = f"https://{self.addr}"
        if self.replica is not None and self.primary is not None:
            raise ConfigError("--replica and --primary: a node is one or the other")
        if self.replica in (own_url, self.url or own_url):
            raise ConfigError(f"--replica: {self.replica} is this node itself")
        values = vars(self)
        values["url"] = self.url or own_url
        values["make_cert"] = self.addr.is_loopback and values["cert"] is values["key"] is None
        values["cert"] = values["cert"] or Path(DEFAULT_CERT)
        values["key"] = values["key"] or Path(DEFAULT_KEY)
        if values["data_dir"] is None:
            values["data_dir"] = Path("data") / self.node_id
        if not self.audit_files:
            values["audit_files"] = (self.data_dir / "audit" / "audit.log",)
        if len(set(self.audit_files)) != len(self.audit_files):
            raise ConfigError("--audit_file: names a file twice")
        if not self.addr.is_loopback:
            self._check_exposed()

    @property
    def master_key_path(self) -> Path:
        return self.master_key_file or self.data_dir / "master.key"

    @property
    def demo_tokens(self) -> bool:
        """The seed's two tokens: on loopback only, and only while no token file was configured."""
        return self.addr.is_loopback and self.tokens_file is None

    def _check_exposed(self) -> None:
        """Beyond loopback nothing is made up: no demo token, no made certificate, no made master
        key."""
        needed = ""
        if self.tokens_file is None:
            needed = "--tokens_file is needed (the demo tokens work on loopback only)"
        elif not (self.master_key_path.exists() or (self.data_dir / "keyring.json").exists()):
            needed = f"--master_key_file is needed ({typed('key')} makes one)"
        elif not (self.cert.exists() and self.key.exists()):
            needed = f"{self.cert} and {self.key} are needed ({typed('cert')} makes them)"
        if needed:
            raise ConfigError(f"--addr: {self.addr} is beyond loopback: {needed}")


def parse(argv: Sequence[str], environ: Mapping[str, str] = os.environ) -> Config:
    """Raises ConfigError (a bad flag, file, or combination of them) or HelpAsked."""
    return settings.load(Config, argv, environ, PREFIX, ABOUT + typed(COMMANDS))


def https_url(text: str, flag: str) -> str:
    """`https://host:port`, nothing more; raises ConfigError naming `flag`."""
    return _flagged(_url, text, flag)


def valid_name(text: str, flag: str) -> str:
    """The name of a node; raises ConfigError naming `flag`."""
    return _flagged(_name, text, flag)


def _flagged(read: Callable[[str], str], text: str, flag: str) -> str:
    try:
        return read(text)
    except ValueError as e:
        raise ConfigError(f"{flag}: {e}") from None
