"""Generated credentials for development containers, where the demo tokens are not accepted.

`dev` calls this module in a container. The repository's `compose.yaml` runs it as a program:

    python -m secure_store.cli.dev_credentials SECRETS_DIRECTORY CLIENT_DIRECTORY NODE...

The first directory receives the nodes' files. The second receives `server.crt` and `admin.token`,
which any user can read, because applications mount that directory under their own user IDs. Each
run keeps the files that are still valid, and completes the work of an interrupted run.
"""

import os
import secrets
import sys
from collections.abc import Sequence
from pathlib import Path

from secure_store.cli.common import TOKEN_VARIABLE
from secure_store.config import DEFAULT_CERT, DEFAULT_KEY, ENV_PREFIX, ConfigError
from secure_store.core.access.tokens import TOKEN_PREFIX
from secure_store.storage.keyring import make_master_key
from secure_store.storage.static_access import MIN_TOKEN_LENGTH, StaticToken, encode_tokens_file
from secure_store.transport.tls import (
    certificate_hosts,
    certificate_problems,
    covers,
    make_certificate,
)
from secure_store.vendor.nodekit.cli.dev_cluster import ContainerNode
from secure_store.vendor.nodekit.cli.dev_container import NODE_ID
from secure_store.vendor.nodekit.config.addresses import parse_address
from secure_store.vendor.nodekit.config.settings import find_value
from secure_store.vendor.nodekit.system import files

HOSTS_VARIABLE = "DEV_HOSTS"
DEFAULT_HOSTS = "secure-store,store"
TOKEN_FILE = "admin.token"  # noqa: S105 - a file name
TOKENS_FILE = "tokens.json"


def prepare_container_node(directory: Path, flags: Sequence[str]) -> ContainerNode:
    """Create the credentials of the node that `dev` runs, or raise `ConfigError` or `OSError`."""
    chosen_token, hosts = _read_token_variable(), _read_hosts_variable()
    secrets_dir, client_dir = directory / "secrets", directory / "client"
    token = prepare(secrets_dir, client_dir, [NODE_ID], hosts, chosen_token)

    def is_set(*names: str) -> bool:
        return any(find_value(name, flags, os.environ, ENV_PREFIX) for name in names)

    node_flags, instructions = [], []
    if not is_set("master_key_file"):
        node_flags.append(f"--master_key_file={secrets_dir / f'{NODE_ID}.key'}")
    if not is_set("cert", "tls_cert"):
        node_flags.append(f"--tls_cert={secrets_dir / DEFAULT_CERT}")
        node_flags.append(f"--tls_key={secrets_dir / DEFAULT_KEY}")
        instructions.append(f"docker cp CONTAINER:{client_dir / DEFAULT_CERT} .")
        instructions.append(f"export SECURE_STORE_CERT=$PWD/{DEFAULT_CERT}")
    if not is_set("tokens_file"):
        node_flags.append(f"--tokens_file={secrets_dir / TOKENS_FILE}")
    if chosen_token or is_set("tokens_file"):
        instructions.append(f"# Set {TOKEN_VARIABLE} to the token that you gave the container.")
    else:
        instructions.append(f"export {TOKEN_VARIABLE}={token}")
    return ContainerNode(tuple(node_flags), tuple(instructions))


def _read_token_variable() -> str:
    token = os.environ.get(TOKEN_VARIABLE, "").strip()
    if token and (len(token) < MIN_TOKEN_LENGTH or not all("!" <= char <= "~" for char in token)):
        raise ConfigError(
            f"{TOKEN_VARIABLE}: a token needs at least {MIN_TOKEN_LENGTH} ASCII characters without "
            "spaces, and cannot be a demo token. Omit the variable to get a generated token"
        )
    return token


def _read_hosts_variable() -> list[str]:
    text = os.environ.get(HOSTS_VARIABLE) or DEFAULT_HOSTS
    try:
        return [parse_address(f"{host}:1").host for host in text.replace(",", " ").split()]
    except ValueError:
        raise ConfigError(
            f"{HOSTS_VARIABLE}: expected comma-separated hosts without ports, got {text!r}"
        ) from None


def prepare(
    secrets_dir: Path,
    client_dir: Path,
    nodes: Sequence[str],
    hosts: Sequence[str],
    token: str | None = None,
) -> str:
    """Create a master key for each node, a certificate for `hosts` and an admin token.

    Returns:
        The token: `token` if it is given, and otherwise the stored one or a new one.
    """
    files.create_private_directory(secrets_dir)
    client_dir.mkdir(exist_ok=True)
    for node in nodes:
        if not (master_key := secrets_dir / f"{node}.key").exists():
            make_master_key(master_key)

    cert, key = secrets_dir / DEFAULT_CERT, secrets_dir / DEFAULT_KEY
    if not (cert.exists() and key.exists() and _is_valid_for(cert, hosts)):
        for path in (cert, key):
            files.unlink(path, missing_ok=True)
        make_certificate(cert, key, tuple(hosts))
    _write_readable(client_dir / DEFAULT_CERT, cert.read_bytes())

    token_file = client_dir / TOKEN_FILE
    if not token and token_file.exists():
        token = token_file.read_text(encoding="ascii").strip()
    token = token or TOKEN_PREFIX + secrets.token_urlsafe(32)
    _write_readable(token_file, f"{token}\n".encode())
    entry = StaticToken.from_secret("dev", ("admin",), token)
    _write_readable(secrets_dir / TOKENS_FILE, encode_tokens_file([entry]))
    return token


def _is_valid_for(cert: Path, hosts: Sequence[str]) -> bool:
    names = certificate_hosts(cert)
    return all(covers(names, host) for host in hosts) and not certificate_problems(cert, min_days=0)


def _write_readable(path: Path, content: bytes) -> None:
    """Write a file unless it is up to date. Running nodes would otherwise reload it."""
    if not path.exists() or path.read_bytes() != content:
        files.write_durably(path, content)
    path.chmod(0o644)


if __name__ == "__main__":
    prepare(Path(sys.argv[1]), Path(sys.argv[2]), nodes=sys.argv[3:], hosts=sys.argv[3:])
