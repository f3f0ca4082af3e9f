"""The link from a node to the witness, over mutual TLS with pinned certificates.

Requests and verdicts may be lost, because the state machine repeats its requests several times per
second.
"""

import secrets
import ssl
import time
from collections.abc import Awaitable, Callable, Sequence

import msgspec

from secure_store.core.replication.pair import LINK_TIMEOUT_MS
from secure_store.core.replication.witness import Verdict, WitnessRequest
from secure_store.transport.link import describe_connection_error
from secure_store.transport.tls import Tls
from secure_store.vendor.nodekit.lifecycle.lifecycle import Lifecycle
from secure_store.vendor.nodekit.peers import connections
from secure_store.vendor.nodekit.peers.handshake import UpgradeError
from secure_store.vendor.nodekit.peers.link import Link

WITNESS_PATH = "/witness/stream"
WITNESS_SERVICE = "secure-store-witness"
_NOT_PINNED = "the certificate is not pinned (--witness_cert on a node, --peer_cert on the witness)"


class _Endpoint(msgspec.Struct, frozen=True):
    """A random name for one run of a process. A new link from that run replaces its old one."""

    name: str


WitnessMessage = WitnessRequest | Verdict
type WitnessConnection = Link[str | None, _Endpoint, WitnessMessage]


def create_links(
    tls: Tls,
    lifecycle: Lifecycle,
    on_batch: Callable[[WitnessConnection, Sequence[WitnessMessage]], None],
    diagnose: Callable[[str, Exception], Awaitable[None]] | None = None,
    peer_name: str = "a node",
) -> connections.PeerLinks[str | None, _Endpoint, WitnessMessage]:
    """Return the links of a node or a witness, which accept only the certificates in `tls`."""
    return connections.PeerLinks(
        WITNESS_SERVICE,
        _Endpoint(secrets.token_hex(8)),
        path=WITNESS_PATH,
        message_type=WitnessMessage,
        key_of=lambda endpoint: endpoint.name,
        admit=lambda *_: None,
        lifecycle=lifecycle,
        authenticate=lambda certificate: None if tls.is_peer(certificate) else _NOT_PINNED,
        client_ssl=lambda: tls.current.client,
        on_batch=on_batch,
        diagnose=diagnose,
        name_of=lambda _: peer_name,
    )


class WitnessLink:
    """A node's link to the witness at `url`. Use it only on the event loop.

    Attributes:
        failure: Why the latest connection attempt failed, or "" if the witness has responded since.
    """

    def __init__(
        self, url: str, tls: Tls, lifecycle: Lifecycle, on_verdict: Callable[[Verdict], None]
    ) -> None:
        self.url = url
        self.failure = ""
        self._on_verdict = on_verdict
        self._waiting_since_s: float | None = None  # When the oldest unanswered request was sent.
        self._verdict_link: WitnessConnection | None = None
        self._links = create_links(tls, lifecycle, self._on_batch, self._diagnose, "the witness")
        self.is_restart_in_progress = self._links.is_restart_in_progress
        self.peer_warnings = self._links.peer_warnings

    @property
    def is_connected(self) -> bool:
        """Whether the connection that delivered the latest verdict is still open."""
        return self._verdict_link in self._links.outgoing.values()

    def start(self) -> None:
        """Connect, and keep reconnecting until `stop` is called."""
        self._links.connect({None: self.url})

    def send(self, request: WitnessRequest) -> None:
        """Send a request, or drop it if the link is down."""
        link = self._links.outgoing.get(None)
        now_s = time.monotonic()
        if link is None:
            self._waiting_since_s = None
        elif self._waiting_since_s and now_s - self._waiting_since_s > LINK_TIMEOUT_MS / 1000:
            # A new connection recovers from packet loss sooner than TCP's retransmission backoff.
            self._waiting_since_s = None
            link.stream.abort()
        else:
            self._waiting_since_s = self._waiting_since_s or now_s
            link.send(request)

    def reconnect(self) -> None:
        """Replace the connection, so that a certificate that is not trusted is noticed now."""
        if (link := self._links.outgoing.get(None)) is not None:
            link.stream.abort()

    async def stop(self) -> None:
        """Close the link."""
        await self._links.stop()

    def _on_batch(self, link: WitnessConnection, messages: Sequence[WitnessMessage]) -> None:
        self._waiting_since_s, self.failure = None, ""
        self._verdict_link = link
        for message in messages:
            if isinstance(message, Verdict):
                self._on_verdict(message)

    async def _diagnose(self, _: str, error: Exception) -> None:
        if isinstance(error, ssl.SSLCertVerificationError):
            self.failure = (
                f"its certificate is not trusted: {error.verify_message} (--witness_cert)"
            )
        elif isinstance(error, UpgradeError) and error.status != "403":
            self.failure = f"the server there is not a witness (HTTP {error.status})"
        else:
            self.failure = describe_connection_error(error) or (
                "it closed the connection, perhaps because its --peer_cert lacks this node's "
                "certificate"
            )
