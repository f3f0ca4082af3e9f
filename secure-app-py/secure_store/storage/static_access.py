"""Static tokens and policies from configuration files, and the two demo tokens."""

from pathlib import Path

import msgspec

from secure_store.config import Config, ConfigError, suggest_private_mode
from secure_store.core.access.lineage import FILE_PREFIX, compute_static_id
from secure_store.core.access.policy import PolicyError, Rule, check_role_name, check_rules
from secure_store.core.access.tokens import Principal, StaticTokens, plain_hash
from secure_store.vendor.nodekit.config.reloading import Reloadable
from secure_store.vendor.nodekit.formats import strict_json
from secure_store.vendor.nodekit.formats.digests import digest_entries
from secure_store.vendor.nodekit.system.files import is_private

# These tokens are published in the README. They work only in development mode, and never for data
# that has been served with a tokens file (see `secured_mark.py`).
DEMO_TOKENS = {"token-user-ABC": "user", "token-admin-123": "admin"}
MIN_TOKEN_LENGTH = 22


class StaticToken(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """An entry of `--tokens_file`. It contains either the token or its SHA-256 in hex."""

    name: str
    roles: tuple[str, ...]
    sha256: str = ""
    token: str = ""

    @classmethod
    def from_secret(cls, name: str, roles: tuple[str, ...], secret: str) -> StaticToken:
        """Return the entry that contains only the hash of a token."""
        return cls(name, roles, plain_hash(secret).hex())


class AccessFiles:
    """The current contents of the tokens file and the policies file.

    Raises:
        ConfigError: A file is unusable at startup. Later, its previous contents stay in use.
    """

    def __init__(self, config: Config) -> None:
        self.tokens = Reloadable(
            "tokens",
            [config.tokens_file] if config.tokens_file else [],
            lambda: StaticTokens(load_tokens(config).values(), is_demo=config.demo_tokens),
        )
        self.policies = Reloadable(
            "policies",
            [config.policies_file] if config.policies_file else [],
            lambda: load_policies(config),
        )

    def poll(self, *, settle: bool) -> None:
        """Reload the files that have changed."""
        self.tokens.poll(settle=settle)
        self.policies.poll(settle=settle)

    def readiness_warnings(self) -> list[str]:
        """Return a warning for each file whose latest change has not taken effect."""
        return [
            describe_unusable_file(name)
            for name, file in (("tokens", self.tokens), ("policies", self.policies))
            if file.is_outdated
        ]


def describe_unusable_file(kind: str) -> str:
    """Return the warning about a tokens file or policies file that cannot be reloaded."""
    return f"The {kind} file is unusable, so its previous contents apply. See this node's log."


def load_tokens(config: Config) -> dict[bytes, Principal]:
    """Map the SHA-256 of each static token to its principal, or raise `ConfigError`."""
    if config.tokens_file is None:
        if not config.demo_tokens:
            return {}
        return {
            plain_hash(token): Principal(f"demo:{role}", (role,), static_digest=plain_hash(token))
            for token, role in DEMO_TOKENS.items()
        }
    path = config.tokens_file
    entries = read_tokens_file(path)
    tokens: dict[bytes, Principal] = {}
    names: set[str] = set()
    for entry in entries:
        label = f"--tokens_file: {path}: token {entry.name!r}"
        try:
            for role in entry.roles:
                check_role_name(role)
            digest = bytes.fromhex(entry.sha256) if entry.sha256 else b""
        except (PolicyError, ValueError) as e:
            raise ConfigError(f"{label}: {e}") from None
        if bool(entry.token) == bool(entry.sha256) or not entry.name.isprintable():
            raise ConfigError(
                f"{label}: requires a printable name and exactly one of token and sha256"
            )
        if entry.name in names:  # The audit log and revocations identify a token by its name.
            raise ConfigError(f"{label}: the name is given twice")
        names.add(entry.name)
        if entry.token:
            if len(entry.token) < MIN_TOKEN_LENGTH:
                raise ConfigError(
                    f"{label}: a token needs at least {MIN_TOKEN_LENGTH} characters (128 bits)"
                )
            _check_private(path)
            digest = plain_hash(entry.token)
        if len(digest) != 32 or digest in tokens:
            raise ConfigError(f"{label}: sha256 is not 64 hex digits, or is given twice")
        if digest in {plain_hash(token) for token in DEMO_TOKENS}:
            raise ConfigError(f"{label}: the demo tokens are public and cannot be used here")
        name = FILE_PREFIX + entry.name
        static_ids = (compute_static_id(name, digest),)
        tokens[digest] = Principal(name, entry.roles, static_ids=static_ids, static_digest=digest)
    return tokens


def read_tokens_file(path: Path) -> list[StaticToken]:
    """Parse a tokens file, or raise `ConfigError`."""
    return _read_json(path, "--tokens_file", list[StaticToken])


def encode_tokens_file(entries: list[StaticToken]) -> bytes:
    """Return the content of a tokens file."""
    return msgspec.json.format(msgspec.json.encode(entries)) + b"\n"


def load_policies(config: Config) -> dict[str, tuple[Rule, ...]] | None:
    """Return the rules of each role in `--policies_file`, or None if that flag is not set.

    Raises:
        ConfigError: The file cannot be read or is invalid.
    """
    if config.policies_file is None:
        return None
    path = config.policies_file
    policies = _read_json(path, "--policies_file", dict[str, tuple[Rule, ...]])
    for role, rules in policies.items():
        try:
            check_role_name(role)
            check_rules(rules)
        except PolicyError as e:
            raise ConfigError(f"--policies_file: {path}: role {role!r}: {e}") from None
    return policies


def _read_json[T](path: Path, flag: str, expected_type: type[T]) -> T:
    try:
        return strict_json.decode(path.read_bytes(), expected_type)
    except OSError as e:
        raise ConfigError(f"{flag}: cannot read {path}: {e.strerror}") from None
    except (ValueError, RecursionError) as e:
        raise ConfigError(f"{flag}: {path}: {e}") from None


def _check_private(path: Path) -> None:
    try:
        if is_private(path):
            return
    except OSError as e:  # The file was removed after it had been read.
        raise ConfigError(f"--tokens_file: cannot read {path}: {e.strerror}") from None
    raise ConfigError(
        f"--tokens_file: {path} contains tokens and is readable by others: "
        f'{suggest_private_mode(path)}, or replace each "token" with its "sha256"'
    )


class AccessDigests:
    """The digests of the loaded contents. Files that mean the same have the same digest."""

    def __init__(self, files: AccessFiles) -> None:
        self._files = files
        self._contents: object = None  # The contents from which `_digests` was computed.
        self._digests: dict[str, bytes] = {}

    def current(self) -> dict[str, bytes]:
        """Return the digest of each file."""
        tokens, policies = contents = self._files.tokens.value, self._files.policies.value
        if contents != self._contents:
            token_entries = (
                (digest, token.name, set(token.roles)) for digest, token in tokens.by_digest.items()
            )
            role_entries = (
                (
                    role,
                    digest_entries(
                        (rule.pattern, verb, rule.effect) for rule in rules for verb in rule.verbs
                    ),
                )
                for role, rules in (policies or {}).items()
            )
            self._contents = contents
            self._digests = {
                "tokens": digest_entries(token_entries),
                "policies": b"" if policies is None else digest_entries(role_entries),
            }
        return self._digests
