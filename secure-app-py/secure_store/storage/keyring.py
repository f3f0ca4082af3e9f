"""The node's encryption keys: a master key that wraps the data keys and the audit keys.

`master.key` contains 32 bytes in base64 and has mode 0600. `keyring.json` contains the other keys,
each wrapped with AES-256-GCM under the master key, with its name as associated data. New rows are
encrypted with the newest data key. Older keys remain available until
`storage/writer/reencryption.py` has re-encrypted every row, so rotation needs no downtime.

A new master key is supplied as the file `master.key.next`, never over the network. It is installed
in these steps:

1. The old key is copied to `master.key.was`.
2. The new key replaces `master.key` by a rename. This fails early if the file is a mount point.
3. The keyring is rewrapped in one atomic write. If that fails, the old key is put back.
4. `master.key.was` becomes `master.key.old`. Earlier ones move to `.old.1`, `.old.2` and so on,
   because a backup or another node may still need them.

After a crash at any step, one of these files opens the keyring, and the next start completes the
rotation. Two nodes that share a master key file rotate one after the other. The second node finds
that the file has already changed and adopts the new key.
"""

import base64
import binascii
import glob
import hmac
import itertools
import logging
import os
import struct
import threading
from collections import deque
from contextlib import suppress
from pathlib import Path

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from secure_store.config import ConfigError, suggest_private_mode
from secure_store.core.keyspace.kv import CorruptDataError
from secure_store.vendor.nodekit.config.errors import DirectoryError
from secure_store.vendor.nodekit.formats.encoding import read_stripped
from secure_store.vendor.nodekit.lifecycle.disk.errors import indicates_damage
from secure_store.vendor.nodekit.lifecycle.set_aside import set_aside
from secure_store.vendor.nodekit.system.files import (
    ignores_modes,
    is_private,
    replace,
    sync_directory,
    unlink,
    write_durably,
    write_private,
)

log = logging.getLogger(__name__)

KEY_BYTES = 32
NONCE_BYTES = 12
ID_BYTES = 4
NONCE_POOL_SIZE = 256  # How many nonces to fetch from the OS at once.
_NONCE_POOL = struct.Struct(f"{NONCE_BYTES}s" * NONCE_POOL_SIZE)
TAG_BYTES = 16
OVERHEAD_BYTES = ID_BYTES + NONCE_BYTES + TAG_BYTES
_REMEDY = "put the correct file back, or see secure-app-py/docs/operating.md"


class _KeyringFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    data_keys: dict[str, bytes]
    audit_mac: bytes
    audit_sign: bytes


class Keyring:
    """The unwrapped keys of a node. This class is thread-safe.

    A retired data key is removed from the file immediately. It stays in memory until the next
    start, because a reader may still use an older view of the database.
    """

    def __init__(self, path: Path, master: bytes, file: _KeyringFile) -> None:
        self._path = path
        self._master_key = master
        self._master = AESGCM(master)
        self._file = file  # What the file on disk should contain.
        self._lock = threading.Lock()
        self._data_keys = {
            int(key_id): self._unwrap(f"data/{key_id}", wrapped)
            for key_id, wrapped in file.data_keys.items()
        }
        if not self._data_keys:
            raise CorruptDataError("the keyring contains no data key")
        self._ciphers = {key_id: AESGCM(raw) for key_id, raw in self._data_keys.items()}
        self.active_key = max(self._ciphers)  # The ID of the data key that encrypts new rows.
        self._nonces: deque[bytes] = deque()  # popleft() is atomic, so no nonce is used twice.
        self.audit_mac_key = self._unwrap("audit_mac", file.audit_mac)
        self._sign_seed = self._unwrap("audit_sign", file.audit_sign)
        self.signer = Ed25519PrivateKey.from_private_bytes(self._sign_seed)

    def encrypt(self, aad: bytes, plaintext: bytes) -> bytes:
        """Encrypt with the active data key, and bind the ciphertext to `aad`."""
        active_id = self.active_key  # Read it once, because another thread may rotate the key.
        key_id = active_id.to_bytes(ID_BYTES, "big")
        nonce = self._nonce()
        return key_id + nonce + self._ciphers[active_id].encrypt(nonce, plaintext, key_id + aad)

    def _nonce(self) -> bytes:
        """Return a random nonce from a pool. A system call per nonce would double the cost."""
        while True:
            try:
                return self._nonces.popleft()
            except IndexError:
                self._nonces.extend(_NONCE_POOL.unpack(os.urandom(_NONCE_POOL.size)))

    def decrypt(self, aad: bytes, ciphertext: bytes) -> bytes:
        """Decrypt data that was encrypted with the same `aad`, or raise `CorruptDataError`."""
        if not isinstance(ciphertext, bytes):  # Corruption can change a column's SQLite type.
            raise CorruptDataError("stored data has the wrong type")
        key_id = ciphertext[:ID_BYTES]
        cipher = self._ciphers.get(int.from_bytes(key_id, "big"))
        nonce = ciphertext[ID_BYTES : ID_BYTES + NONCE_BYTES]
        if cipher is None or len(ciphertext) < OVERHEAD_BYTES:
            raise CorruptDataError("stored data is encrypted with an unknown key")
        try:
            return cipher.decrypt(nonce, ciphertext[ID_BYTES + NONCE_BYTES :], key_id + aad)
        except InvalidTag:
            raise CorruptDataError(
                "cannot decrypt stored data: it is corrupt or was modified"
            ) from None

    def derive(self, purpose: bytes) -> bytes:
        """Derive a key for `purpose`. Key rotation does not change the result."""
        return hmac.digest(self.audit_mac_key, b"derive\0" + purpose, "sha256")

    def rotate(self, master: bytes | None = None) -> int:
        """Add a data key, make it durable and active, and return its ID.

        If `master` is given, all keys are rewrapped with it. An error leaves the keyring unchanged.
        """
        with self._lock:
            key_id = self.active_key + 1
            raw = os.urandom(KEY_BYTES)
            self._write({**self._data_keys, key_id: raw}, master)
            self._ciphers[key_id] = AESGCM(raw)
            self.active_key = key_id
        return key_id

    @property
    def key_ids(self) -> list[int]:
        """The IDs of all data keys in the keyring, in ascending order."""
        return sorted(self._data_keys)

    def retire(self, below: int) -> None:
        """Remove the data keys with IDs less than `below`. No row may still use them."""
        with self._lock:
            self._write({key_id: raw for key_id, raw in self._data_keys.items() if key_id >= below})

    def rewrap(self, master: bytes) -> None:
        """Wrap all keys with another master key."""
        with self._lock:
            self._write(self._data_keys, master)

    def renew_audit_keys(self) -> None:
        """Generate new audit keys, so that a restored node does not sign as the original node.

        The caller must rebuild the integrity summary, whose key is derived from the audit MAC key.
        """
        with self._lock:
            self.audit_mac_key, self._sign_seed = os.urandom(KEY_BYTES), os.urandom(KEY_BYTES)
            self.signer = Ed25519PrivateKey.from_private_bytes(self._sign_seed)
            self._write(self._data_keys)

    def is_wrapped_by(self, master: bytes) -> bool:
        """Return whether this master key opens the keyring file."""
        try:
            Keyring.open_or_create(self._path, master)
        except ConfigError:
            return False
        return True

    def check_master_file(self, path: Path, rotate_command: str) -> None:
        """Raise `ConfigError` unless a start would find the master key that is in use."""
        with self._lock:  # At each step of a rotation, one of the files has that key.
            if hmac.compare_digest(read_master_key(path), self._master_key):
                return
            for suffix in _fallback_suffixes(path):
                with suppress(ConfigError):  # A start also skips an unusable fallback.
                    key = read_master_key(append_suffix(path, suffix))
                    if hmac.compare_digest(key, self._master_key):
                        return
        raise ConfigError(
            f"{path} is not the master key that is in use: put the correct file back, or switch to "
            f"the key in that file by running {rotate_command}"
        )

    def matches_file(self) -> bool:
        """Return whether the file is intact and has the keys that are in memory."""
        try:
            return msgspec.json.decode(self._path.read_bytes(), type=_KeyringFile) == self._file
        except (OSError, msgspec.DecodeError, UnicodeDecodeError) as e:
            if isinstance(e, OSError) and not indicates_damage(e, self._path):
                raise
            return False

    def restore_file(self) -> None:
        """Write the file again from memory if it is missing or has changed."""
        with self._lock:
            if not self.matches_file():
                # A crash between the two steps leaves no keyring, but the old one was unusable.
                remains = ""
                if os.path.lexists(self._path):
                    remains = f". See {set_aside(self._path.parent, [self._path])}"
                write_durably(self._path, msgspec.json.encode(self._file), is_secret=True)
                log.error("%s was damaged or deleted, and is restored%s", self._path, remains)

    def restore_master_key(self, path: Path) -> None:
        """Write the master key again from memory if its file is missing."""
        with self._lock:
            if not os.path.lexists(path):
                write_private(path, _encode_key(self._master_key))
                log.error("%s was deleted, and is restored", path)

    def _write(self, data_keys: dict[int, bytes], master: bytes | None = None) -> None:
        """Write the keyring file, then adopt the given keys in memory."""
        cipher = self._master if master is None else AESGCM(master)
        file = _KeyringFile(
            {
                str(key_id): _wrap(cipher, f"data/{key_id}", raw)
                for key_id, raw in data_keys.items()
            },
            _wrap(cipher, "audit_mac", self.audit_mac_key),
            _wrap(cipher, "audit_sign", self._sign_seed),
        )
        write_durably(self._path, msgspec.json.encode(file))
        self._data_keys, self._master, self._file = data_keys, cipher, file
        self._master_key = master or self._master_key

    def _unwrap(self, name: str, wrapped: bytes) -> bytes:
        try:
            return self._master.decrypt(wrapped[:NONCE_BYTES], wrapped[NONCE_BYTES:], name.encode())
        except InvalidTag, ValueError:
            raise CorruptDataError(f"the master key cannot decrypt {name!r}") from None

    @classmethod
    def open_or_create(cls, path: Path, master: bytes) -> Keyring:
        """Open the keyring at `path`, or create it. Raise `ConfigError` if it cannot be opened."""
        try:
            raw = path.read_bytes()
        except FileNotFoundError:
            return cls._create(path, master)
        except OSError as e:
            raise ConfigError(f"cannot read {path}: {e.strerror or e}; {_REMEDY}") from None
        try:
            return cls(path, master, msgspec.json.decode(raw, type=_KeyringFile))
        except (msgspec.MsgspecError, UnicodeDecodeError, ValueError) as e:
            raise DirectoryError(f"{path} is corrupt: {e}; {_REMEDY}") from None
        except CorruptDataError as e:
            raise DirectoryError(
                f"{path}: {e}; check --master_key_file, and if that is correct, {_REMEDY}"
            ) from None

    @classmethod
    def _create(cls, path: Path, master: bytes) -> Keyring:
        cipher = AESGCM(master)
        names = ("data/1", "audit_mac", "audit_sign")
        data, mac, sign = (_wrap(cipher, name, os.urandom(KEY_BYTES)) for name in names)
        file = _KeyringFile({"1": data}, mac, sign)
        write_durably(path, msgspec.json.encode(file))
        return cls(path, master, file)


def _wrap(cipher: AESGCM, name: str, raw: bytes) -> bytes:
    nonce = os.urandom(NONCE_BYTES)
    return nonce + cipher.encrypt(nonce, raw, name.encode())


def read_master_key(path: Path) -> bytes:
    """Read a master key file. Raise `ConfigError` if it is missing, invalid or not private.

    A node generates a development key in its data directory, which has `identity.json`. That key is
    accepted on a file system that ignores modes, where the node cannot make it private.
    """
    try:
        text = read_stripped(path)
        private = is_private(path) or (
            path.with_name("identity.json").exists() and ignores_modes(path.resolve().parent)
        )
    except FileNotFoundError:
        raise DirectoryError(f"master key missing: {path} does not exist") from None
    except OSError as e:
        raise ConfigError(f"master key {path}: {e.strerror or e}") from e
    except ValueError:
        text, private = "", True
    if not private:
        raise ConfigError(
            f"master key {path} is readable by others: {suggest_private_mode(path)} (mode 640 is "
            "allowed if root owns it)"
        )
    try:
        key = base64.b64decode(text, validate=True)
    except binascii.Error, ValueError:
        key = b""
    if len(key) != KEY_BYTES:
        raise ConfigError(f"master key {path}: expected base64 of {KEY_BYTES} bytes")
    return key


def make_master_key(path: Path) -> bytes:
    """Generate a master key and write it durably to a new file with mode 0600."""
    key = os.urandom(KEY_BYTES)
    write_private(path, _encode_key(key))
    return key


def _encode_key(key: bytes) -> bytes:
    return base64.b64encode(key) + b"\n"


def append_suffix(path: Path, suffix: str) -> Path:
    """Return `path` with `suffix` appended, such as `master.key.next`."""
    return path.with_name(path.name + suffix)


def old_suffixes(path: Path) -> list[str]:
    """Return the suffixes of the old master key files that exist, such as `.old` and `.old.1`."""
    paths = path.parent.glob(glob.escape(path.name) + ".old*")
    return sorted(old_path.name.removeprefix(path.name) for old_path in paths)


def _fallback_suffixes(path: Path) -> list[str]:
    """Return the suffixes of the files that can hold the key after an unfinished rotation."""
    return [".next", ".was", *old_suffixes(path)]


def open_keyring(keyring_path: Path, master_path: Path, *, finish: bool) -> Keyring:
    """Open a node's keyring, even if a master key rotation was interrupted.

    If `finish` is true, also complete the interrupted rotation.

    Raises:
        ConfigError: No master key file opens the keyring, or a file is not accessible.
    """
    try:
        keyring, suffix = _open_with_any_master(keyring_path, master_path)
        if finish and suffix == ".next":  # An earlier release can leave this state.
            _save_previous_master(master_path)
            write_durably(
                master_path, append_suffix(master_path, suffix).read_bytes(), is_secret=True
            )
        elif finish and suffix:  # The keyring is still wrapped with a previous master key.
            keyring.rewrap(read_master_key(master_path))
        if finish and append_suffix(master_path, ".was").exists():
            _archive_previous_master(master_path)
    except OSError as e:
        raise ConfigError(f"{e.filename or keyring_path}: {e.strerror or e}") from None
    return keyring


def _open_with_any_master(keyring_path: Path, master_path: Path) -> tuple[Keyring, str]:
    """Return the keyring and the suffix of the file whose master key opens it.

    The suffix is "" if that file is `master_path` itself.
    """
    try:
        return Keyring.open_or_create(keyring_path, read_master_key(master_path)), ""
    except ConfigError:
        if not (master_path.exists() and keyring_path.exists()):
            raise
        for suffix in _fallback_suffixes(master_path):
            with suppress(ConfigError):  # The file is missing, or has another key.
                key = read_master_key(append_suffix(master_path, suffix))
                return Keyring.open_or_create(keyring_path, key), suffix
        raise


def replace_master(keyring: Keyring, master_path: Path) -> int:
    """Rotate the master key, add a data key and return the data key's ID.

    The new master key is read from `<master key>.next`, or generated if that file does not exist.
    The old one is kept as `<master key>.old`. If this raises `ConfigError` or `OSError`, nothing
    has changed.
    """
    current_key = read_master_key(master_path)
    if not keyring.is_wrapped_by(current_key):  # Another node has already rotated the shared file.
        return keyring.rotate(current_key)
    next_path = append_suffix(master_path, ".next")
    key = read_master_key(next_path) if next_path.exists() else os.urandom(KEY_BYTES)
    if key == current_key:
        raise ConfigError(f"{next_path} contains the current master key: delete or replace it")
    _save_previous_master(master_path)
    try:
        write_durably(master_path, _encode_key(key), is_secret=True)
        key_id = keyring.rotate(key)
    except OSError:
        if keyring.is_wrapped_by(current_key):  # False if only the directory sync failed.
            _restore_previous_master(master_path)
        raise
    try:
        _archive_previous_master(master_path)
    except OSError as e:  # The rotation succeeded, and the next start cleans up.
        log.warning("cannot rename the old master key file: %s", e)
    return key_id


def _save_previous_master(master_path: Path) -> None:
    previous_path = append_suffix(master_path, ".was")
    if previous_path.exists():  # An earlier rotation could not rename it, and backups may need it.
        _archive_previous_master(master_path)
    write_durably(previous_path, master_path.read_bytes(), like=master_path, is_secret=True)


def _restore_previous_master(master_path: Path) -> None:
    """Put the old master key back with a rename, which also works on a full disk."""
    previous_path = append_suffix(master_path, ".was")
    if previous_path.read_bytes() == master_path.read_bytes():
        unlink(previous_path)
    else:
        replace(previous_path, master_path)


def _archive_previous_master(master_path: Path) -> None:
    """Rename the `.was` file to `.old`, after the keyring has been rewrapped."""
    previous_path = append_suffix(master_path, ".was")
    if previous_path.read_bytes() == master_path.read_bytes():  # The key was never replaced.
        unlink(previous_path)
    else:
        old = append_suffix(master_path, ".old")
        if old.exists():
            names = (append_suffix(old, f".{number}") for number in itertools.count(1))
            replace(old, next(name for name in names if not name.exists()))
        replace(previous_path, old)
        next_path = append_suffix(master_path, ".next")
        with suppress(ConfigError):  # The file is absent or has no key, so it has not been used.
            if read_master_key(next_path) == read_master_key(master_path):
                unlink(next_path)
    sync_directory(master_path.parent)
