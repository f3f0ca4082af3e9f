"""Assignment of keys to homes by rendezvous hashing (Thaler and Ravishankar, 1998).

Every node computes the same home from the same member list, without communication. Adding or
removing a member moves only that member's keys.
"""

from hashlib import blake2b

MAX_CACHED_KEYS = 4096
_MASK = (1 << 64) - 1


def _mix(bits: int) -> int:
    # The splitmix64 finalizer. The key is hashed once, and this cheap bijection runs per member.
    bits = (bits ^ (bits >> 30)) * 0xBF58476D1CE4E5B9 & _MASK
    bits = (bits ^ (bits >> 27)) * 0x94D049BB133111EB & _MASK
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
