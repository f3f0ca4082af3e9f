"""The configurations of a node and of a witness, parsed from flags and environment variables.

An invalid setting raises `ConfigError` before anything is written. The process then prints one line
to stderr and exits with code 2.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from secure_store.core.issuer_proxy import IssuerProxy, parse_hosts, parse_proxy
from secure_store.core.replication.messages import Mode, Role
from secure_store.vendor.nodekit.config import addresses, settings
from secure_store.vendor.nodekit.config.access import Access, AccessMode, choose_access
from secure_store.vendor.nodekit.config.address_settings import (
    addr_setting,
    advertise_addr_setting,
    find_own_index,
    peers_setting,
)
from secure_store.vendor.nodekit.config.addresses import Address as Address
from secure_store.vendor.nodekit.config.nat import NO_NAT, Nat
from secure_store.vendor.nodekit.config.settings import (
    LOG_LEVEL,
    REQUIRE_PREPARED_HELP,
    common_setting,
    existing_file,
    one_of,
    path,
    setting,
    yes_or_no,
)
from secure_store.vendor.nodekit.config.settings import ConfigError as ConfigError
from secure_store.vendor.nodekit.system import files, remedies

SERVICE_PREFIX = "SECURE_STORE"
ENV_PREFIX = "SECURE_STORE_NODE"  # Distinct from client variables such as SECURE_STORE_CERT.
WITNESS_ENV_PREFIX = "SECURE_STORE_WITNESS"
MAX_NAME_BYTES = 64
DEFAULT_CERT = "server.crt"
DEFAULT_KEY = "server.key"
TLS_CA_HELP = (
    "PEM file with the CA certificates to trust. Unless its certificate is pinned, another process "
    "of the cluster must present one that they have issued for the host in its address."
)
ABOUT = "Run one node of the secure key-value store."
WITNESS_ABOUT = (
    "Run a witness, which lets a pair of nodes fail over automatically. It stores no secrets and "
    "needs no master key.\nStart both nodes with --witness=https://<this address>."
)
TOKEN_VARIABLE = "SECURE_STORE_TOKEN"  # noqa: S105 - the name of the variable, not a token
DEMO_TOKEN_FILE = Path(__file__).with_name("demo.token")  # The README's public admin token.


def _parse_name(text: str) -> str:
    """Validate a node name. Its characters are restricted because it appears in paths and logs."""
    has_valid_form = text and len(text.encode()) <= MAX_NAME_BYTES and not text.startswith(".")
    if not (has_valid_form and all(c.isascii() and (c.isalnum() or c in "._-") for c in text)):
        raise ValueError(f"expected 1-64 letters, digits, '.', '_' or '-', got {text!r}")
    return text


def _parse_url(text: str) -> str:
    """Parse `host:port` or `https://host:port`, and return the latter."""
    url = addresses.with_scheme(addresses.parse_url(text), "https")
    if not url.startswith("https://"):
        raise ValueError(f"expected https://host:port, got {text!r}: the store always uses TLS")
    return url


@dataclass(frozen=True, kw_only=True)
class Config(settings.CommonConfig):
    """The validated settings of a node. Each `setting` field is a command-line flag."""

    node_id: str = setting(
        _parse_name, "Name of this node. It must differ from the peer's.", flag="id"
    )
    addr: Address = addr_setting()
    url: str = advertise_addr_setting(
        _parse_url,
        flag="advertise_addr",
        aliases=("advertise_url",),
        default="",
        default_text="--addr, or a host from --tls_cert",
    )
    peers: tuple[Address, ...] = peers_setting(
        "The first is the initial primary, and the second is its replica. A new single node must "
        "list itself.",
        default_text="none, so an empty node waits for its primary",
    )
    replica: str | None = setting(
        _parse_url,
        "Address of the replica, instead of --peers. A new node with this flag waits for the "
        "replica, and becomes the primary if that is empty too.",
        default=None,
    )
    primary: str | None = setting(
        _parse_url,
        "Address of the primary, instead of --peers. A new node with this flag waits to become "
        "its replica and never starts a cluster of its own.",
        aliases=("join",),
        default=None,
    )
    witness: str | None = setting(
        _parse_url,
        "Address of the witness. If both nodes have this flag, the replica takes "
        "over automatically when the primary fails.",
        default=None,
    )
    mode: Mode | None = setting(
        lambda text: Mode(one_of("available", "strict")(text)),
        "Behavior while the replica is unreachable: reject writes (strict), or continue alone and "
        "mark responses as degraded (available). Without a witness, a forced promotion in "
        "available mode loses the writes that the primary has acknowledged alone. Pass it to both "
        "nodes.",
        flag="replication",
        default=None,
        default_text="strict without --witness. With it, the current mode, initially available",
    )
    cert: Path = setting(
        path,
        "PEM certificate. On a loopback address, the default file is generated if it is missing.",
        default=None,
        default_text=DEFAULT_CERT,
        flag="tls_cert",
        aliases=("cert",),
    )
    key: Path = setting(
        path,
        "PEM private key for --tls_cert.",
        default=None,
        default_text=DEFAULT_KEY,
        flag="tls_key",
        aliases=("key",),
    )
    tls_ca: Path | None = setting(existing_file, TLS_CA_HELP, default=None)
    make_cert: bool = False  # Whether the certificate may be generated if both files are missing.
    peer_certs: tuple[Path, ...] = setting(
        path,
        "Certificate that the peer may present. Repeat the flag to accept both the old and the "
        "new one during a renewal.",
        flag="peer_cert",
        many=True,
        default_text="this node's own certificate",
    )
    witness_certs: tuple[Path, ...] = setting(
        path,
        "Certificate that the witness may present. It can be repeated like --peer_cert.",
        flag="witness_cert",
        many=True,
        default_text="this node's own certificate",
    )
    tls_min: str = setting(
        one_of("1.2", "1.3"),
        "Minimum TLS version. TLS 1.2 is limited to forward-secret AEAD ciphers. Use 1.3 if all "
        "clients support it.",
        default="1.2",
    )
    tokens_file: Path | None = setting(
        existing_file,
        "JSON file with a list of static tokens, reloaded when it changes. It disables the demo "
        "tokens for this data permanently, so both nodes need it from then on.",
        default=None,
    )
    policies_file: Path | None = setting(
        existing_file,
        "JSON file that maps roles to rules, reloaded when it changes. A policy set through the "
        "API takes precedence until `policy delete` removes it.",
        default=None,
    )
    master_key_file: Path | None = setting(
        existing_file,
        "File with the master key (32 bytes in base64, mode 0600). On a loopback address, the "
        "default file is generated at the first start. On any other, the file must be outside the "
        "data directory.",
        default=None,
        default_text="<data_dir>/master.key",
    )
    audit_files: tuple[Path, ...] = setting(
        path,
        "Path of the audit log. Repeat the flag to write several copies.",
        flag="audit_file",
        many=True,
        default_text="<data_dir>/audit/audit.log",
    )
    audit_keys: str = setting(
        one_of("plain", "hmac"),
        "How the audit log records key names: in plaintext (plain) or hashed (hmac).",
        default="plain",
    )
    issuer_proxy: IssuerProxy | None = setting(
        parse_proxy,
        "HTTP proxy for fetching the keys of JWT issuers, as http://[USER:PASSWORD@]HOST:PORT. "
        "Pass a password in the environment variable, because other users can see flags.",
        default=None,
    )
    issuer_no_proxy: tuple[str, ...] = setting(
        parse_hosts,
        "Comma-separated hosts and domains of the issuers to reach without --issuer_proxy, such "
        "as a Kubernetes API server.",
        default=(),
    )
    max_body_bytes: int = common_setting("max_body_bytes", default=2 << 20)
    access: Access = field(init=False)

    def __post_init__(self) -> None:
        super().__post_init__()
        own_url = f"https://{self.addr}"
        settings.check_schemes(self, "https")
        if self.peers:
            self._apply_peers()
        if self.replica is not None and self.primary is not None:
            raise ConfigError("--replica and --primary cannot be used together")
        if self.replica in (own_url, self.url or own_url):
            raise ConfigError(f"--replica: {self.replica} is this node itself")
        if self.witness is not None and self.witness in (
            own_url,
            self.url,
            self.replica,
            self.primary,
        ):
            raise ConfigError(f"--witness: {self.witness} is a node, not a witness")
        if self.witness_certs and self.witness is None:
            raise ConfigError("--witness_cert requires --witness")
        # Fill in the derived defaults through `vars`, because the dataclass is frozen.
        values = vars(self)
        values["url"] = self.url or own_url
        values["access"] = choose_access(
            self,
            self.addr,
            addresses.parse_address(self.url),
            token_command=("token", "bootstrap", "tokens.json"),
        )
        values["make_cert"] = self.addr.is_loopback and values["cert"] is values["key"] is None
        values["cert"] = values["cert"] or Path(DEFAULT_CERT)
        values["key"] = values["key"] or Path(DEFAULT_KEY)
        if self.issuer_proxy is not None:
            values["issuer_proxy"] = replace(self.issuer_proxy, direct_hosts=self.issuer_no_proxy)
        if not self.audit_files:
            values["audit_files"] = (self.data_dir / "audit" / "audit.log",)
        if len(set(self.audit_files)) != len(self.audit_files):
            raise ConfigError("--audit_file: the same file is given twice")
        if not self.addr.is_loopback:
            self._check_non_loopback_requirements()

    def _apply_peers(self) -> None:
        """Derive `replica` or `primary` from this node's place in `--peers`."""
        if self.replica or self.primary:
            raise ConfigError("--peers: cannot be combined with --replica, --primary or --join")
        if len(self.peers) > 2:
            raise ConfigError(
                f"--peers: lists {len(self.peers)} nodes, but a store has at most two. Pass the "
                "witness as --witness"
            )
        public_addr = addresses.parse_address(self.url) if self.url else self.addr
        index = find_own_index(self.peers, public_addr, self.addr)
        if len(self.peers) == 2:
            vars(self)["primary" if index else "replica"] = f"https://{self.peers[1 - index]}"

    @property
    def is_single(self) -> bool:
        """Whether `--peers` lists only this node, which may therefore start a cluster alone."""
        return len(self.peers) == 1

    @property
    def initial_role(self) -> Role:
        """The role that the flags give this node in a new cluster, if they name another node."""
        if self.replica:
            return Role.PRIMARY
        return Role.REPLICA if self.primary else Role.UNJOINED

    @property
    def trusted_hosts(self) -> tuple[str, ...]:
        """The host for which `--tls_ca` must have issued the peer's certificate, if it is known."""
        url = self.replica or self.primary
        return (addresses.parse_address(url).host,) if url else ()

    @property
    def master_key_path(self) -> Path:
        """The path of the master key file."""
        return self.master_key_file or self.data_dir / "master.key"

    @property
    def nat(self) -> Nat:
        """The rule that identifies clients outside the nodes' network."""
        return Nat(self.url.removeprefix("https://")) if self.behind_nat else NO_NAT

    @property
    def demo_tokens(self) -> bool:
        """Whether the demo tokens are enabled, which they are only in development mode."""
        return self.access.mode is AccessMode.DEVELOPMENT

    @property
    def fresh_start(self) -> str:
        """The sentence with which each refusal ends on a loopback address."""
        return remedies.fresh_start(self.data_dir, is_loopback=self.addr.is_loopback)

    def offline_command(self, *arguments: str | Path) -> str:
        """Return the text of a command that reads this node's files."""
        if self.master_key_file is not None:
            arguments += ("--master_key_file", self.master_key_file)
        if self.audit_files[0] != self.data_dir / "audit" / "audit.log":
            arguments += ("--audit_file", self.audit_files[0])
        return remedies.command(*arguments, "--data_dir", self.data_dir)

    def doctor_command(self) -> str:
        """Return the text of the command that checks this node's data and certificate."""
        return self.offline_command("doctor", "--cert", self.cert, "--key", self.key)

    def online_command(self, *arguments: str | Path, peer_url: str = "") -> str:
        """Return the text of a command that sends a request to this node, or to `peer_url`.

        `/readyz` shows such texts to any client, so they lead to no token but the public one.

        The command carries this node's paths and certificates. With the demo tokens, it reads
        `DEMO_TOKEN_FILE`. Otherwise, the text requires a token in `SECURE_STORE_TOKEN`.
        """
        local = Address("localhost", self.addr.port) if self.addr.is_wildcard else self.addr
        arguments += ("--url", peer_url or f"https://{local}")
        if peer_url and self.tls_ca and not self.peer_certs:
            arguments += ("--ca", self.tls_ca)
        else:
            for cert in (self.cert, *self.peer_certs):
                arguments += ("--cert", cert)
        if self.demo_tokens:
            return remedies.command(*arguments, "--token_file", DEMO_TOKEN_FILE)
        return f"{remedies.command(*arguments)} with an admin token in {TOKEN_VARIABLE}"

    def _check_non_loopback_requirements(self) -> None:
        """On a non-loopback address, require an explicit certificate and master key."""
        problem = ""
        if keys := find_keys_in_data_dir(self.data_dir, self.master_key_path):
            problem = (
                f"any copy of {self.data_dir} could be decrypted with {', '.join(map(str, keys))}: "
                "move the key files out of the data directory, and pass the new path as "
                "--master_key_file"
            )
        elif not (self.master_key_path.exists() or (self.data_dir / "keyring.json").exists()):
            command = remedies.command("key", "make", f"{self.node_id}.master.key")
            problem = f"--master_key_file is required ({command} creates one)"
        elif not (self.cert.exists() and self.key.exists()):
            command = cert_command(self.cert, self.key, addresses.parse_address(self.url))
            problem = f"{self.cert} and {self.key} are required ({command} creates them)"
        if problem:
            raise ConfigError(f"--addr: {self.addr} is a non-loopback address: {problem}")


def _parse_node(text: str) -> tuple[str, Address]:
    """Parse `ID=host:port` or `ID=https://host:port`."""
    node_id, _, url = text.partition("=")
    if not (node_id and url):
        raise ValueError(f"expected ID=https://host:port, got {text!r}")
    address = addresses.parse_advertised_address(url)
    if address.scheme == "http":
        raise ValueError(f"expected ID=https://host:port, got {text!r}: the store always uses TLS")
    return node_id, address


@dataclass(frozen=True, kw_only=True)
class WitnessConfig:
    """The validated settings of a witness. Each `setting` field is a command-line flag."""

    addr: Address = setting(addresses.parse_address, "Address (host:port) to listen on.")
    peers: tuple[Address, ...] = setting(
        addresses.parse_addresses, "The nodes' --peers, which --tls_ca requires.", default=()
    )
    data_dir: Path = setting(
        path, "Directory for the witness's record.", default=Path("data", "witness")
    )
    require_prepared_dir: bool = setting(yes_or_no, REQUIRE_PREPARED_HELP, default=False)
    cert: Path = setting(
        path,
        "PEM certificate. On a loopback address, the default file is generated if it is missing.",
        default=None,
        default_text=DEFAULT_CERT,
        flag="tls_cert",
        aliases=("cert",),
    )
    key: Path = setting(
        path,
        "PEM private key for --tls_cert.",
        default=None,
        default_text=DEFAULT_KEY,
        flag="tls_key",
        aliases=("key",),
    )
    tls_ca: Path | None = setting(existing_file, TLS_CA_HELP, default=None)
    make_cert: bool = False  # Whether the certificate may be generated if both files are missing.
    peer_certs: tuple[Path, ...] = setting(
        path,
        "Certificate that a node may present. Repeat the flag for both nodes.",
        flag="peer_cert",
        many=True,
        default_text="the witness's own certificate",
    )
    relay_addr: Address | None = setting(
        addresses.parse_address,
        "Address (host:port) on which to relay clients' encrypted connections to the current "
        "primary. It gives programs such as Terraform one address that survives a failover.",
        default=None,
    )
    nodes: tuple[tuple[str, Address], ...] = setting(
        _parse_node,
        "A node's --id and URL for --relay_addr, as ID=https://host:port. Repeat the flag for both "
        "nodes.",
        flag="node",
        many=True,
    )
    log_format: str = setting(
        one_of("text", "json"), "Format of the log on stderr: text or json.", default="text"
    )
    log_level: str = setting(LOG_LEVEL, "Least severe level to log.", default="info")
    tls_min: str = "1.3"  # The nodes always support it.

    def __post_init__(self) -> None:
        settings.check_schemes(self, "https")
        if self.tls_ca and not (self.peers or self.peer_certs):
            raise ConfigError("--tls_ca requires --peers, which names the hosts to accept")
        # Fill in the derived defaults through `vars`, because the dataclass is frozen.
        values = vars(self)
        values["make_cert"] = self.addr.is_loopback and values["cert"] is values["key"] is None
        values["cert"] = values["cert"] or Path(DEFAULT_CERT)
        values["key"] = values["key"] or Path(DEFAULT_KEY)
        if self.relay_addr is not None:
            self._check_relay(self.relay_addr)
        elif self.nodes:
            raise ConfigError("--node requires --relay_addr")

    @property
    def trusted_hosts(self) -> tuple[str, ...]:
        """The hosts for which `--tls_ca` must have issued the nodes' certificates."""
        return tuple(peer.host for peer in self.peers)

    def _check_relay(self, relay_addr: Address) -> None:
        if len(dict(self.nodes)) != 2 or len(self.nodes) != 2:
            raise ConfigError("--relay_addr requires two --node flags with different IDs")
        for node_id, address in self.nodes:
            if address in (relay_addr, self.addr):
                raise ConfigError(f"--node: the address {address} of {node_id} is the witness's")


def find_keys_in_data_dir(data_dir: Path, master_key: Path) -> list[Path]:
    """Return the master keys that resolve into a data directory, including those left behind."""
    candidates = sorted({master_key, *data_dir.glob("master.key*")})
    directory = data_dir.resolve()
    return [key for key in candidates if key.is_file() and key.resolve().is_relative_to(directory)]


def cert_command(cert: Path, key: Path, address: Address) -> str:
    """Return the command that creates a certificate and its key for an address."""
    host = () if address.is_wildcard else ("--host", address.host)
    return remedies.command("cert", "--cert", cert, "--key", key, *host)


def suggest_private_mode(secret: Path) -> str:
    """Return the remedy for a secret file that others can read.

    Kubernetes mounts a Secret read-only, with links into the directory `..data`. A file that is
    mounted with `subPath` has no such link, so only the pod's environment identifies it.
    """
    is_mounted = "KUBERNETES_SERVICE_HOST" in os.environ and not os.access(secret, os.W_OK)
    if is_mounted or secret.with_name("..data").is_symlink():
        return "set defaultMode: 0440 on its volume, and fsGroup in the pod's securityContext"
    return files.suggest_chmod(secret)


def parse(argv: Sequence[str], environ: Mapping[str, str] = os.environ) -> Config:
    """Build a node's configuration, or raise `ConfigError` if it is invalid."""
    return settings.load(
        Config,
        argv,
        environ,
        ENV_PREFIX,
        ABOUT,
        service_prefix=SERVICE_PREFIX,
        other_variables=settings.list_variables(WitnessConfig, WITNESS_ENV_PREFIX),
    )


def parse_witness(argv: Sequence[str], environ: Mapping[str, str] = os.environ) -> WitnessConfig:
    """Build a witness's configuration, or raise `ConfigError` if it is invalid."""
    return settings.load(
        WitnessConfig,
        argv,
        environ,
        WITNESS_ENV_PREFIX,
        WITNESS_ABOUT,
        service_prefix=SERVICE_PREFIX,
        other_variables=settings.list_variables(Config, ENV_PREFIX),
    )


def https_url(text: str, flag: str) -> str:
    """Validate a URL of the form `https://host:port`, or raise `ConfigError` for `flag`."""
    return _parse_flag(_parse_url, text, flag)


def valid_name(text: str, flag: str) -> str:
    """Validate a node name, or raise `ConfigError` for `flag`."""
    return _parse_flag(_parse_name, text, flag)


def _parse_flag(parse_value: Callable[[str], str], text: str, flag: str) -> str:
    try:
        return parse_value(text)
    except ValueError as e:
        raise ConfigError(f"{flag}: {e}") from None
