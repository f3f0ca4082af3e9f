"""The choice of the node that serves a request, and the URLs of the other node."""

from secure_store.clock import monotonic_ms
from secure_store.config import Config
from secure_store.core.replication.messages import Role
from secure_store.core.replication.pair import PairState
from secure_store.node import status
from secure_store.node.results import (
    Availability,
)
from secure_store.transport import public_url
from secure_store.transport.tls import Tls
from secure_store.vendor.nodekit.http.errors import Headers


class Routing:
    """This node's role as the HTTP API sees it.

    Attributes:
        nat: The rule that identifies clients outside the nodes' network.
    """

    def __init__(self, config: Config, state: PairState, tls: Tls) -> None:
        self._config = config
        self._state = state
        self._tls = tls
        self._peer_header = public_url.PeerHeader(config, tls)
        self.nat = config.nat

    @property
    def peer_id(self) -> str:
        """The peer's name, or "" if it is not known."""
        return self._state.desired.peer_id

    def accepts_writes(self) -> bool:
        """Return whether this node is the primary."""
        return self._state.desired.role is Role.PRIMARY

    def availability(self) -> Availability:
        """Return whether this node's data can be served."""
        return status.availability(self._state, monotonic_ms())

    def describe_availability(self) -> str:
        """Return why this node's data cannot be served, or "" if it can."""
        return status.describe_availability(self._state, self._config, monotonic_ms())

    def explain_missing_replica(self) -> str:
        """Return the remedy for a write that has failed because the replica is unreachable."""
        cause = status.explain_witness_change(self._state, self._config, monotonic_ms())
        return cause or status.explain_missing_replica(self._state, self._config)

    def conflict(self) -> str:
        """Return the error for writes while the availability is `CONFLICT`."""
        return self._state.standing.suspension or self._state.conflict_reason

    def is_degraded(self) -> bool:
        """Return whether this is a primary whose replica is not in step."""
        return self._state.degraded

    def primary_url(self) -> str | None:
        """Return the URL to which a replica redirects writes, if it is known."""
        url = self._state.desired.peer_url
        return public_url.peer_url(url, self._config, self._tls) if url else self._config.primary

    def peer_headers(self) -> Headers:
        """Return the header with the URL at which clients reach the other node, if it is known."""
        state = self._state
        url = state.desired.peer_url
        if state.session is None and state.is_primary:  # `--replica` may name a replacement.
            url = self._config.replica or url
        return self._peer_header.for_url(url)

    def connected_primary_url(self) -> str:
        """Return the URL of the primary that this node follows, or "" if the link is down."""
        state = self._state
        is_following = state.desired.role is Role.REPLICA and state.session is not None
        return state.desired.peer_url if is_following else ""

    def primary_command(self, *arguments: str) -> str:
        """Return the text of a command that sends a request to the primary."""
        return self._config.online_command(*arguments, peer_url=self.connected_primary_url())

    def peer_url(self) -> str:
        """Return the URL at which this node reaches its peer, or "" if it knows no peer."""
        return self._state.desired.peer_url or self._config.replica or ""

    def own_url(self) -> str:
        """Return the URL at which clients reach this node."""
        return public_url.own_url(self._config, self._tls)
