"""The comparison of a node's access files, such as its tokens file, with those of a peer.

Nodes do not replicate these files. A token that was removed on one node therefore still works on
the others, until the operator has copied the file.
"""

from collections.abc import Mapping

GRACE_S = 5.0  # The time for an operator's script to update every node.


class AccessComparison:
    """The differences from the peer on one link. Times are on the event loop's clock."""

    def __init__(self) -> None:
        self._different_since_s: dict[str, float] = {}  # By the kind of file, such as "tokens".
        self._observed_s = 0.0

    def observe(self, own: Mapping[str, bytes], peer: Mapping[str, bytes], now_s: float) -> None:
        """Compare the digests of the files that both nodes report."""
        self._observed_s = now_s
        self._different_since_s = {
            kind: self._different_since_s.get(kind, now_s)
            for kind, digest in own.items()
            if peer.get(kind, digest) != digest
        }

    def differs(self, kind: str) -> bool:
        """Return whether one kind of file was different in the peer's latest report."""
        return kind in self._different_since_s

    def warnings(self, peer_name: str) -> list[str]:
        """Describe each file that has been different for at least `GRACE_S`."""
        return [
            describe_difference(kind, peer_name)
            for kind, since_s in self._different_since_s.items()
            if self._observed_s - since_s >= GRACE_S
        ]


def describe_difference(kind: str, peer_name: str) -> str:
    """Return the warning about one kind of file."""
    return (
        f"The {kind} file of {peer_name} differs from this node's, so a client's permissions "
        f"depend on the node. Give all nodes the same valid --{kind}_file."
    )
