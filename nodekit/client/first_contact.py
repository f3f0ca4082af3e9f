"""Diagnostics for a client that has never reached a node, which is usually a setup mistake."""

import logging
import math

from . import arguments
from .node_list import NodeList
from .review import display_name

log = logging.getLogger(__name__)

WARNING_DELAY_S = 3.0


class FirstContact:
    """The warning and the advice for one client, until any node has responded to it."""

    def __init__(self, service: str, nodes: NodeList) -> None:
        self._service = service
        self._nodes = nodes
        # None before the first failure. Infinite once the warning is logged or no longer needed.
        self._warn_at_s: float | None = None

    def add_advice(self, failures: str) -> str:
        """Append the remedy to a description of failures, if the default address has no node."""
        addresses = [node.address for node in self._nodes.configured]
        if not self._service or addresses != [arguments.DEFAULT_ADDRESS] or self._has_response():
            return failures
        return (
            f"{failures}. This is the default address: start a cluster with "
            f"`{display_name(self._service)} dev`, or set {self._service.upper()}_URL"
        )

    def on_retry(self, failures: str, now_s: float) -> None:
        """Log one warning if the client keeps retrying, so that it does not appear to hang."""
        if self._warn_at_s is None:
            self._warn_at_s = now_s + WARNING_DELAY_S
        if now_s >= self._warn_at_s:
            self._warn_at_s = math.inf
            if not self._has_response():
                log.warning("no node has responded yet, retrying: %s", failures)

    def _has_response(self) -> bool:
        return any(node.last_response_s > -math.inf for node in self._nodes)
