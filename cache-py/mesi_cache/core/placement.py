"""Assignment of keys to homes by rendezvous hashing (Thaler and Ravishankar, 1998).

Every node computes the same home from the same member list, without communication. Adding or
removing a member moves only that member's keys.

Keys are hashed with the members' names, so a new address moves no key.
"""

from collections.abc import Callable, Sequence
from hashlib import blake2b
from itertools import combinations
from operator import gt
from struct import Struct

MAX_CACHED_KEYS = 4096
MAX_MEMBERS_TO_GROUP = 6  # With more members, few keys of one page have the same ranking.
_MASK = (1 << 64) - 1


def _mix(bits: int, mask: int = _MASK) -> int:
    # The splitmix64 finalizer. The key is hashed once, and this cheap bijection runs per member.
    bits = ((bits ^ (bits >> 30)) & mask) * 0xBF58476D1CE4E5B9 & mask
    bits = ((bits ^ (bits >> 27)) & mask) * 0x94D049BB133111EB & mask
    return bits ^ (bits >> 31)


def _digest(text: str) -> int:
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest(), "big")


class Placement:
    """A mapping from keys to their homes for a fixed set of members."""

    def __init__(self, members: list[str]) -> None:
        self.members = sorted(set(members))
        self.member_set = frozenset(members)
        self._seeds = [(_digest(member), member) for member in self.members]
        self._recent: dict[str, str] = {}  # Cached results, because a key is often looked up again.

    def home(self, key: str) -> str:
        """Return the member that stores `key` and serializes its transactions."""
        home = self._recent.get(key)
        if home is None:
            digest = _digest(key)
            home = max((_mix(seed ^ digest), member) for seed, member in self._seeds)[1]
            if len(self._recent) >= MAX_CACHED_KEYS:
                self._recent.clear()
            self._recent[key] = home
        return home

    def ranking(self, key: str) -> list[str]:
        """Return all members in the rendezvous order of `key`."""
        digest = _digest(key)
        scores = sorted([(_mix(seed ^ digest), member) for seed, member in self._seeds])
        return [member for _, member in reversed(scores)]

    def select(self, key_filter: Callable[[str], bool], keys: Sequence[str]) -> list[str]:
        """Return the keys that pass a filter which depends only on their `ranking`.

        The filter is called once for each ranking, which is several times faster than `filter`.
        """
        if not 1 < len(self.members) <= MAX_MEMBERS_TO_GROUP:
            return list(filter(key_filter, keys))
        # One wide integer mixes the hashes of all keys together. Each hash has a lane of 128 bits,
        # so that a product cannot overflow into the next one.
        lanes = Struct(">" + "8xQ" * len(keys))
        hashes = [blake2b(key.encode(), digest_size=8).digest() for key in keys]
        bits = int.from_bytes(bytes(8).join(hashes))
        ones = int.from_bytes(lanes.pack(*[1] * len(keys)))
        scores = [
            lanes.unpack(_mix(bits ^ seed * ones, _MASK * ones).to_bytes(lanes.size))
            for seed, _ in self._seeds
        ]
        # The comparisons of all pairs of members identify a ranking.
        orders = list(
            zip(*(map(gt, a, b, strict=True) for a, b in combinations(scores, 2)), strict=True)
        )
        examples = dict(zip(orders, keys, strict=True))
        accepted = {order for order, key in examples.items() if key_filter(key)}
        return [key for key, order in zip(keys, orders, strict=True) if order in accepted]
