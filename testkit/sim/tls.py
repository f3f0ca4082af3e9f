"""Real TLS handshakes for in-memory connections, whose data then travels unencrypted."""

import ssl
from contextlib import suppress

MAX_ROUND_TRIPS = 4


def shake_hands(
    client_context: ssl.SSLContext, server_context: ssl.SSLContext, hostname: str | None
) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Perform a handshake without letting time pass, and return the client's and server's ends.

    Raises:
        ssl.SSLError: The client has rejected the server.
        ConnectionResetError: The server has rejected the client. Like asyncio, it sends no alert.
    """
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = client_context.wrap_bio(to_client, to_server, server_hostname=hostname)
    server = server_context.wrap_bio(to_server, to_client, server_side=True)
    for _ in range(MAX_ROUND_TRIPS):
        is_client_done = _advance(client)
        try:
            is_server_done = _advance(server)
        except ssl.SSLError as error:
            # 104 is ECONNRESET on Linux.
            raise ConnectionResetError(104, "Connection reset by peer") from error
        if is_client_done and is_server_done:
            return client, server
    raise AssertionError("the TLS handshake does not finish")


def _advance(end: ssl.SSLObject) -> bool:
    """Continue the handshake at one end, and return whether it is complete."""
    with suppress(ssl.SSLWantReadError):
        end.do_handshake()
        return True
    return False
