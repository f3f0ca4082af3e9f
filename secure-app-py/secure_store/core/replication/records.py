"""Records of the replication log, which form a hash chain.

A record's hash covers the cluster ID, epoch, sequence number, previous hash and payload. A position
`(epoch, seq, hash)` therefore identifies a complete history: two nodes that agree on a position
agree on all earlier records.
"""

import hashlib
from collections.abc import Iterable

import msgspec

HASH_BYTES = 32


class Position(msgspec.Struct, frozen=True, array_like=True):
    """The epoch, sequence number and hash of a log's last record. An empty log has `seq` 0."""

    epoch: int = 0
    seq: int = 0
    hash: bytes = bytes(HASH_BYTES)


EMPTY_LOG = Position()  # The position before the first record.


class Record(msgspec.Struct, frozen=True, array_like=True):
    """One entry of the replication log. `core/keyspace/changes.py` defines `payload`."""

    epoch: int
    seq: int
    prev_hash: bytes
    hash: bytes
    payload: bytes

    @property
    def position(self) -> Position:
        """The position of a log that ends with this record."""
        return Position(self.epoch, self.seq, self.hash)


def record_hash(cluster_id: str, epoch: int, seq: int, prev_hash: bytes, payload: bytes) -> bytes:
    """Return a record's SHA-256 hash. Lengths are encoded so that the input is unambiguous."""
    encoded_id = cluster_id.encode()
    prefix = b"secure-store/record/1\0%d\0" % len(encoded_id) + encoded_id
    numbers = epoch.to_bytes(8, "big") + seq.to_bytes(8, "big")
    return hashlib.sha256(prefix + numbers + prev_hash + payload).digest()


def next_record(cluster_id: str, last: Position, epoch: int, payload: bytes) -> Record:
    """Build the record that follows `last`."""
    seq = last.seq + 1
    digest = record_hash(cluster_id, epoch, seq, last.hash, payload)
    return Record(epoch, seq, last.hash, digest, payload)


def follows(cluster_id: str, last: Position, records: Iterable[Record]) -> bool:
    """Return whether `records` continue from `last` with valid hashes and nondecreasing epochs."""
    for record in records:
        if record.seq != last.seq + 1 or record.epoch < last.epoch or record.prev_hash != last.hash:
            return False
        if record.hash != record_hash(
            cluster_id, record.epoch, record.seq, record.prev_hash, record.payload
        ):
            return False
        last = record.position
    return True
