"""The proofs with which both ends of a link show that they know a cluster secret.

A proof is an HMAC of the link's two nonces. A node sends one for each of its secrets in the
handshake, and again whenever its secrets change. A link can therefore stay open while the secret is
replaced, and is closed only if its peer has none of the secrets that remain.
"""

import hmac
from collections.abc import Sequence

from ..config.cluster_secret import NEXT_SUFFIX, ClusterSecret


class LinkProofs:
    """The proofs of one link, as seen from one of its ends.

    Attributes:
        received: The peer's latest proofs of its current and its next secret.
    """

    def __init__(self, secret: ClusterSecret, nonces: str, *, is_outgoing: bool) -> None:
        self.received = ("", "")
        self._secret = secret
        self._sent_values: tuple[bytes, ...] = ()
        # Each side signs another label, so a peer cannot pass by echoing a proof back.
        labels = ("dials", "accepts") if is_outgoing else ("accepts", "dials")
        self._own_text, self._peer_text = (f"{label} {nonces}".encode() for label in labels)

    def create(self) -> tuple[str, str]:
        """Return the proofs to send. The second is empty without a next secret."""
        self._sent_values = current, *others = self._secret.values
        return _sign(current, self._own_text), _sign(others[0], self._own_text) if others else ""

    def create_if_changed(self) -> tuple[str, str] | None:
        """Return new proofs to send, or None if the peer has received the latest ones."""
        return None if self._sent_values == self._secret.values else self.create()

    @property
    def are_valid(self) -> bool:
        """Whether the peer knows one of this node's secrets."""
        return any(map(self.peer_knows, self._secret.values))

    def peer_knows(self, value: bytes) -> bool:
        """Return whether the peer has proved that it knows a secret."""
        expected = _sign(value, self._peer_text).encode()
        return any(hmac.compare_digest(proof.encode(), expected) for proof in self.received)


def _sign(value: bytes, text: bytes) -> str:
    return hmac.new(value, text, "sha256").hexdigest()


def replacement_warnings(
    secret: ClusterSecret, peers: Sequence[tuple[str, LinkProofs | None]]
) -> list[str]:
    """Name the next step of an unfinished replacement.

    `peers` has the URL of each peer, with the proofs of its link if it is connected.
    """
    if secret.file is not None and secret.file.is_outdated:
        return ["The cluster secret's files cannot be reloaded. The node's log has the reason."]
    if len(secret.values) == 1:
        return []
    lacking = [url for url, proofs in peers if not (proofs and proofs.peer_knows(secret.values[1]))]
    if lacking:
        return [
            f"The next cluster secret is not confirmed by {', '.join(sorted(lacking))}. Give "
            f"every node the same {NEXT_SUFFIX} file."
        ]
    return [
        f"All peers have the next cluster secret. On every node, rename the {NEXT_SUFFIX} file to "
        "replace the current one."
    ]
