"""The in-memory record of the current rows, against which a running node checks what it reads.

Encryption does not reveal a row that has reverted to older content, or that a lookup misses because
its name or its page is damaged. The index therefore holds the nonce of every current row, and the
names of the keys and cached responses. A row that decrypts and has a listed nonce is current. A
name that is listed but not found is lost. Nonces are random, so they serve as fingerprints without
any hashing. The index takes about 55 MiB for a million keys with 30-byte names.

Readers run during the writer's transactions, so the index must allow the rows from both before and
after a commit. A nonce is added before the commit and removed after it, and a name is removed
before the commit and added after it. If a whole commit falls between a read and its check,
`generation` has changed, and the reader tries again.
"""

import hashlib
from collections.abc import Iterable
from itertools import pairwise

from secure_store.storage.database.compact_sets import MEMBER_BYTES, NameSet, RandomSet
from secure_store.storage.keyring import ID_BYTES

_NONCE_END = ID_BYTES + MEMBER_BYTES


class RowIndex:
    """The index. Only the thread that owns the database may change it.

    Attributes:
        generation: A number that changes before the index stops allowing a row or its absence.
        is_replacing: Whether a snapshot is being installed. Nothing can be checked meanwhile.
        replacements: How many snapshots have been committed.
    """

    def __init__(self) -> None:
        self.generation = 0
        self.is_replacing = False
        self.replacements = 0
        self._nonces, self._keys, self._responses = RandomSet(ID_BYTES), NameSet(), RandomSet()
        # The three sets from before a snapshot, until its transaction ends.
        self._replaced: tuple[RandomSet, NameSet, RandomSet] | None = None
        # The changes of the open transaction. A nonce is kept as the start of its ciphertext.
        self._added_nonces: list[bytes] = []
        self._removed_nonces: list[bytes] = []
        self._added_keys: list[str] = []
        self._removed_keys: list[str] = []
        self._added_responses: set[bytes] = set()
        self._removed_responses: list[bytes] = []

    @property
    def response_count(self) -> int:
        """The number of cached responses."""
        return len(self._responses)

    # Checks

    def has_row(self, ciphertext: bytes) -> bool:
        """Return whether a row is current. The ciphertext's header is enough."""
        return _has_nonce(ciphertext) and self._nonces.has(ciphertext)

    def has_key(self, key: str) -> bool:
        """Return whether a key must have a row."""
        return key in self._keys

    def has_response(self, name: str) -> bool:
        """Return whether a cached response must have a row."""
        return self._responses.has(_response_member(name))

    def is_current_page(self, rows: list[tuple[str, bytes]], start: str, limit: int) -> bool:
        """Return whether `rows` are the first `limit` rows of `keys` from `start` on."""
        # Corruption can change the SQLite type of a column.
        if any(not _is_text(key) or not self.has_row(row) for key, row in rows):
            return False
        keys = [key for key, _ in rows]
        if any(left >= right for left, right in pairwise(keys)) or (keys and keys[0] < start):
            return False
        missing = set(self._keys.first(start, limit)).difference(keys)
        return not missing or (len(keys) == limit and min(missing) > keys[-1])

    # Changes

    def load(self, headers: Iterable[bytes], keys: Iterable[str]) -> None:
        """Fill a new index with committed rows. Clients wait for this while a node starts."""
        self._nonces.add_all(filter(None, headers))
        self._keys = NameSet(keys)

    def add_row(self, ciphertext: bytes) -> None:
        """Record a new row."""
        if ciphertext:  # A row of `due` has none.
            self._nonces.add(ciphertext)
            self._added_nonces.append(ciphertext[:_NONCE_END])

    def remove_row(self, ciphertext: bytes) -> None:
        """Record that a row was deleted or replaced."""
        if _has_nonce(ciphertext):
            self._removed_nonces.append(ciphertext[:_NONCE_END])

    def add_key(self, key: str) -> None:
        """Record a new key."""
        self._added_keys.append(key)

    def remove_key(self, key: str) -> None:
        """Record that a key was destroyed."""
        if key in self._keys:
            self._keys.discard(key)
            self._removed_keys.append(key)
        else:
            self._added_keys.remove(key)

    def add_response(self, name: str) -> bool:
        """Record a cached response. Return False if one with this name may be stored already."""
        member = _response_member(name)
        if member in self._added_responses or self._responses.has(member):
            return False
        self._added_responses.add(member)
        return True

    def remove_response(self, name: str) -> None:
        """Record that a cached response was deleted."""
        member = _response_member(name)
        self._added_responses.discard(member)
        if self._responses.has(member):
            self._responses.discard_all([member])
            self._removed_responses.append(member)

    def remove_all(self) -> None:
        """Record that all rows were deleted, to make room for a snapshot."""
        self.rollback()
        self.is_replacing = True
        self.generation += 1
        self._replaced = self._nonces, self._keys, self._responses
        self._nonces, self._keys, self._responses = RandomSet(ID_BYTES), NameSet(), RandomSet()

    def commit(self) -> None:
        """Complete the changes after their transaction has committed."""
        self.generation += 1
        self._nonces.discard_all(self._removed_nonces)
        for key in self._added_keys:
            self._keys.add(key)
        for member in self._added_responses:
            self._responses.add(member)
        self.replacements += self.is_replacing
        self._end_transaction()

    def rollback(self) -> None:
        """Undo the changes after their transaction was rolled back."""
        self.generation += 1
        if self._replaced is not None:
            self._nonces, self._keys, self._responses = self._replaced
        else:
            self._nonces.discard_all(self._added_nonces)
            for key in self._removed_keys:
                self._keys.add(key)
            for member in self._removed_responses:
                self._responses.add(member)
        self._end_transaction()

    def _end_transaction(self) -> None:
        self._added_nonces, self._removed_nonces = [], []
        self._added_keys, self._removed_keys = [], []
        self._added_responses, self._removed_responses = set(), []
        self._replaced, self.is_replacing = None, False


def _has_nonce(ciphertext: object) -> bool:
    """Return False for a row of `due`, and for a column whose type or length is corrupt."""
    return isinstance(ciphertext, bytes) and len(ciphertext) >= _NONCE_END


def _is_text(column: object) -> bool:
    return isinstance(column, str)


def _response_member(name: str) -> bytes:
    return hashlib.blake2s(name.encode(), digest_size=MEMBER_BYTES).digest()
