"""The node's keys: a master key wraps the data keys and the audit keys, which seal everything else.

`master.key` (base64 of 32 bytes, mode 0600) never leaves its file. `keyring.json` holds the other
keys, each wrapped by it (AES-256-GCM, the key's name as associated data). New values are sealed
under the newest data key; older ones stay readable until reencryption.py has brought every row under it,
so rotation needs no downtime.

**Another master key** comes in by files, never over the network: `master.key.next`. A copy of it
takes the place of `master.key` (one rename, which a mounted file refuses), then the keyring is
wrapped by it (one atomic write); if that fails, the old one is put back. Until the keyring's write
the old key lies beside as `master.key.was`, afterwards as `master.key.old`. A crash in between
leaves a keyring that one of these opens: a start looks, and finishes. Two nodes that share one file
do so one after the other: the second finds another key there than its own, and goes over to it.
That node or a backup may need any old key, so `master.key.old` moves on to `.old.1`, `.old.2` …
"""

from __future__ import annotations

import base64
import binascii
import glob
import hmac
import itertools
import logging
import os
import threading
from collections import deque
from pathlib import Path

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from secure_store.config import ConfigError
from secure_store.core.kv import CorruptDataError
from secure_store.vendor.nodekit.formats.encoding import read_stripped
from secure_store.vendor.nodekit.system.files import (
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
NONCES = 256  # drawn from the system at once
OVERHEAD_BYTES = ID_BYTES + NONCE_BYTES + 16


class _File(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    data_keys: dict[str, bytes]
    audit_mac: bytes
    audit_sign: bytes


class Keyring:
    """Seals and opens. Thread-safe; a retired data key goes from the file, and from memory at the
    next start (somebody may be reading an older view of the database)."""

    def __init__(self, path: Path, master: bytes, file: _File) -> None:
        self._path = path
        self._master = AESGCM(master)
        self._lock = threading.Lock()
        self._raw = {int(i): self._unwrap(f"data/{i}", w) for i, w in file.data_keys.items()}
        if not self._raw:
            raise CorruptDataError("the keyring holds no data key")
        self._ciphers = {i: AESGCM(raw) for i, raw in self._raw.items()}
        self._active = max(self._ciphers)
        self._nonces: deque[bytes] = deque()  # each is taken out once, by whichever thread
        self.audit_mac_key = self._unwrap("audit_mac", file.audit_mac)
        self._sign_seed = self._unwrap("audit_sign", file.audit_sign)
        self.signer = Ed25519PrivateKey.from_private_bytes(self._sign_seed)

    @property
    def active_key(self) -> int:
        """The data key that new values are sealed under."""
        return self._active

    def seal(self, name: bytes, plain: bytes) -> bytes:
        """Encrypt under the active data key; `name` says what and where this is, and is bound to
        it."""
        active = self._active  # once: another thread may rotate
        number = active.to_bytes(ID_BYTES, "big")
        nonce = self._nonce()
        return number + nonce + self._ciphers[active].encrypt(nonce, plain, number + name)

    def _nonce(self) -> bytes:
        """Fresh chance: a system call for each would cost as much as the sealing."""
        while True:
            try:
                return self._nonces.popleft()
            except IndexError:
                drawn = os.urandom(NONCES * NONCE_BYTES)
                starts = range(0, len(drawn), NONCE_BYTES)
                self._nonces.extend(drawn[at : at + NONCE_BYTES] for at in starts)

    def open(self, name: bytes, sealed: bytes) -> bytes:
        """What `seal` was given under this name; raises Damaged for anything else."""
        if not isinstance(sealed, bytes):  # SQLite keeps whatever a flipped type byte says
            raise CorruptDataError("stored data is of a wrong type")
        number = sealed[:ID_BYTES]
        cipher = self._ciphers.get(int.from_bytes(number, "big"))
        nonce = sealed[ID_BYTES : ID_BYTES + NONCE_BYTES]
        if cipher is None or len(sealed) < OVERHEAD_BYTES:
            raise CorruptDataError("stored data is sealed under no known key")
        try:
            return cipher.decrypt(nonce, sealed[ID_BYTES + NONCE_BYTES :], number + name)
        except InvalidTag:
            raise CorruptDataError("stored data does not open") from None

    def derive(self, purpose: bytes) -> bytes:
        """A key of its own for `purpose`; a rotation does not change it."""
        return hmac.digest(self.audit_mac_key, b"derive\0" + purpose, "sha256")

    def rotate(self, master: bytes | None = None) -> int:
        """Add a data key, durable before it is used; returns its number. `master`: wrap every key
        by this one from now on (see replace_master). An error changes nothing."""
        with self._lock:
            number = self._active + 1
            raw = os.urandom(KEY_BYTES)
            self._write({**self._raw, number: raw}, master)
            self._ciphers[number] = AESGCM(raw)
            self._active = number
        return number

    @property
    def numbers(self) -> list[int]:
        """The data keys that are kept."""
        return sorted(self._raw)

    def retire(self, below: int) -> None:
        """Forget the data keys below this number: nothing is sealed under them any more."""
        with self._lock:
            self._write({number: raw for number, raw in self._raw.items() if number >= below})

    def rewrap(self, master: bytes) -> None:
        """Wrap every key by another master key (see replace_master)."""
        with self._lock:
            self._write(self._raw, master)

    def renew_audit_keys(self) -> None:
        """Begin another audit log: a restored node must not sign as the one that it is a copy of.
        (The rows' tally is keyed by these too: it must be made anew.)"""
        with self._lock:
            self.audit_mac_key, self._sign_seed = os.urandom(KEY_BYTES), os.urandom(KEY_BYTES)
            self.signer = Ed25519PrivateKey.from_private_bytes(self._sign_seed)
            self._write(self._raw)

    def is_wrapped_by(self, master: bytes) -> bool:
        """Whether this master key opens what stands in the file."""
        try:
            Keyring.open_or_make(self._path, master)
        except ConfigError:
            return False
        return True

    def _write(self, data_keys: dict[int, bytes], master: bytes | None = None) -> None:
        """Make these the data keys, and this the master key; first in the file."""
        cipher = self._master if master is None else AESGCM(master)
        file = _File(
            {str(i): _wrap(cipher, f"data/{i}", raw) for i, raw in data_keys.items()},
            _wrap(cipher, "audit_mac", self.audit_mac_key),
            _wrap(cipher, "audit_sign", self._sign_seed),
        )
        write_durably(self._path, msgspec.json.encode(file))
        self._raw, self._master = data_keys, cipher

    def _unwrap(self, name: str, wrapped: bytes) -> bytes:
        try:
            return self._master.decrypt(wrapped[:NONCE_BYTES], wrapped[NONCE_BYTES:], name.encode())
        except (InvalidTag, ValueError):
            raise CorruptDataError(f"the master key does not open {name!r}") from None

    @classmethod
    def open_or_make(cls, path: Path, master: bytes) -> Keyring:
        """The keyring at `path`, made if absent; raises ConfigError if it does not open."""
        try:
            raw = path.read_bytes()
        except FileNotFoundError:
            return cls._make(path, master)
        try:
            return cls(path, master, msgspec.json.decode(raw, type=_File))
        except (msgspec.MsgspecError, UnicodeDecodeError, ValueError) as e:
            raise ConfigError(f"{path} is damaged: {e}") from None
        except CorruptDataError as e:
            raise ConfigError(f"{path}: {e}") from None

    @classmethod
    def _make(cls, path: Path, master: bytes) -> Keyring:
        cipher = AESGCM(master)
        names = ("data/1", "audit_mac", "audit_sign")
        data, mac, sign = (_wrap(cipher, name, os.urandom(KEY_BYTES)) for name in names)
        file = _File({"1": data}, mac, sign)
        write_durably(path, msgspec.json.encode(file))
        return cls(path, master, file)


def _wrap(cipher: AESGCM, name: str, raw: bytes) -> bytes:
    nonce = os.urandom(NONCE_BYTES)
    return nonce + cipher.encrypt(nonce, raw, name.encode())


def read_master_key(path: Path) -> bytes:
    """The 32 bytes in a master key file; raises ConfigError, naming what is wrong."""
    try:
        text = read_stripped(path)
        private = is_private(path)
    except FileNotFoundError:
        raise ConfigError(f"master key missing: {path} does not exist") from None
    except OSError as e:
        raise ConfigError(f"master key {path}: {e.strerror or e}") from e
    except ValueError:
        text, private = "", True
    if not private:
        raise ConfigError(
            f"master key {path} is readable by others: chmod 600 it (its group may read it if root "
            "owns it: 640)"
        )
    try:
        key = base64.b64decode(text, validate=True)
    except (binascii.Error, ValueError):
        key = b""
    if len(key) != KEY_BYTES:
        raise ConfigError(f"master key {path}: expected base64 of {KEY_BYTES} bytes")
    return key


def make_master_key(path: Path) -> bytes:
    """Write a new master key (mode 0600, durable) that must not exist yet."""
    key = os.urandom(KEY_BYTES)
    write_private(path, _as_text(key))
    return key


def _as_text(key: bytes) -> bytes:
    return base64.b64encode(key) + b"\n"


def beside(path: Path, suffix: str) -> Path:
    """`master.key` -> `master.key.next`, `master.key.old`."""
    return path.with_name(path.name + suffix)


def old_suffixes(path: Path) -> list[str]:
    """Those of the earlier master keys that lie beside this one: `.old`, `.old.1` …"""
    found = path.parent.glob(glob.escape(path.name) + ".old*")
    return sorted(each.name.removeprefix(path.name) for each in found)


def open_keyring(keyring_path: Path, master_path: Path, *, finish: bool) -> Keyring:
    """A node's keyring by its master key file; if a change of master keys was interrupted, by one
    of those beside it. `finish`: then bring the change to its end. Raises ConfigError."""
    try:
        keyring, suffix = _opened(keyring_path, master_path)
        if finish and suffix == ".next":  # as earlier releases left it
            _set_aside(master_path)
            write_durably(master_path, beside(master_path, suffix).read_bytes(), is_secret=True)
        elif finish and suffix:
            keyring.rewrap(read_master_key(master_path))
        if finish and beside(master_path, ".was").exists():
            _tidy(master_path)
    except OSError as e:
        raise ConfigError(f"{e.filename or keyring_path}: {e.strerror or e}") from None
    return keyring


def _opened(keyring_path: Path, master_path: Path) -> tuple[Keyring, str]:
    """The keyring, and which of the keys beside the master key opens it ("": itself)."""
    try:
        return Keyring.open_or_make(keyring_path, read_master_key(master_path)), ""
    except ConfigError:
        if not (master_path.exists() and keyring_path.exists()):
            raise
        for suffix in (".next", ".was", *old_suffixes(master_path)):
            other = beside(master_path, suffix)
            if other.exists():
                try:
                    return Keyring.open_or_make(keyring_path, read_master_key(other)), suffix
                except ConfigError:
                    continue
        raise


def replace_master(keyring: Keyring, master_path: Path) -> int:
    """Wrap the keyring by the key in `<master key>.next` (made if absent), which takes the place of
    `master_path`, and add a data key; gives its number. The old one is kept as `<master key>.old`.
    Raises ConfigError, OSError; then nothing has changed."""
    present = read_master_key(master_path)
    if not keyring.is_wrapped_by(present):  # whoever shares the file has changed it already
        return keyring.rotate(present)
    following = beside(master_path, ".next")
    key = read_master_key(following) if following.exists() else os.urandom(KEY_BYTES)
    _set_aside(master_path)
    try:
        write_durably(master_path, _as_text(key), is_secret=True)
        number = keyring.rotate(key)
    except OSError:
        if keyring.is_wrapped_by(present):  # (not if only its directory could not be synced)
            _put_back(master_path)
        raise
    try:
        _tidy(master_path)
    except OSError as e:  # it is done all the same, and the next start tidies up
        log.warning("the old master key still lies beside the new one: %s", e)
    return number


def _set_aside(master_path: Path) -> None:
    write_durably(
        beside(master_path, ".was"), master_path.read_bytes(), like=master_path, is_secret=True
    )


def _put_back(master_path: Path) -> None:
    """(By renaming: a full disk may be what went wrong.)"""
    was = beside(master_path, ".was")
    if was.read_bytes() == master_path.read_bytes():
        unlink(was)
    else:
        replace(was, master_path)


def _tidy(master_path: Path) -> None:
    """The keyring is wrapped by the present master key: the one before gets its name."""
    was = beside(master_path, ".was")
    if was.read_bytes() == master_path.read_bytes():  # it was about to be replaced
        unlink(was)
    else:
        old = beside(master_path, ".old")
        if old.exists():
            names = (beside(old, f".{number}") for number in itertools.count(1))
            replace(old, next(name for name in names if not name.exists()))
        replace(was, old)
        unlink(beside(master_path, ".next"), missing_ok=True)
    sync_directory(master_path.parent)
