"""The browser origins from which the dashboard may change data."""

from __future__ import annotations

from collections.abc import Mapping

from secure_store.config import Config
from secure_store.vendor.nodekit.config.addresses import parse_address
from secure_store.vendor.nodekit.http.auth import Origins


class StoreOrigins(Origins):
    """The node's own addresses, and any other name under which a browser has reached the node.

    Users also open the dashboard through an alias, a load balancer or the witness's relay. A page
    that points its own name at the node (DNS rebinding) gains nothing, because it has no token.
    That does not hold for the public demo tokens, which therefore allow only the node's addresses.
    """

    def __init__(self, config: Config) -> None:
        super().__init__("https", config.addr, parse_address(config.url.removeprefix("https://")))
        self._allows_any_name = not config.demo_tokens

    def check(self, method: str, headers: Mapping[str, str]) -> None:
        """Raise `ApiError` with status 403 for a cross-origin request that could change state."""
        origin = headers.get("Origin")
        if origin is None or (self._allows_any_name and origin == f"https://{headers.get('Host')}"):
            return
        super().check(method, headers)
