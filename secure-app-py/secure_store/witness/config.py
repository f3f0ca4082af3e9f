"""The witness's configuration, parsed from flags and environment variables."""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from secure_store import config as node
from secure_store.config import DEFAULT_CERT, DEFAULT_KEY, TLS_CA_HELP, Address, ConfigError
from secure_store.vendor.nodekit.config import addresses, settings
from secure_store.vendor.nodekit.config.settings import (
    LOG_LEVEL,
    REQUIRE_PREPARED_HELP,
    existing_file,
    one_of,
    path,
    setting,
    yes_or_no,
)

ENV_PREFIX = "SECURE_STORE_WITNESS"
ABOUT = (
    "Run a witness, which lets a pair of nodes fail over automatically. It stores no secrets and "
    "needs no master key.\nStart both nodes with --witness=https://<this address>."
)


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


def parse(argv: Sequence[str], environ: Mapping[str, str] = os.environ) -> WitnessConfig:
    """Build the configuration, or raise `ConfigError` if it is invalid."""
    return settings.load(
        WitnessConfig,
        argv,
        environ,
        ENV_PREFIX,
        ABOUT,
        service_prefix=node.SERVICE_PREFIX,
        other_variables=settings.list_variables(node.Config, node.ENV_PREFIX),
    )
