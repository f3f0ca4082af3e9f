"""Handshakes that only exchange reports about data directories, with the peer or the witness."""

from collections.abc import Callable, Collection
from functools import partial

from secure_store.transport.link import PEER_PATH, PEER_SERVICE, check_pin
from secure_store.transport.tls import Tls
from secure_store.vendor.nodekit.lifecycle.gate import Inquiries
from secure_store.vendor.nodekit.lifecycle.lifecycle import Lifecycle

INTERVAL_S = 0.5  # Shorter than the lifetime of a report. Each inquiry costs an audit entry.
TIMEOUT_S = 5.0


def create_inquiries(
    lifecycle: Lifecycle,
    tls: Tls,
    urls: Collection[str] = (),
    service: str = PEER_SERVICE,
    path: str = PEER_PATH,
) -> Inquiries:
    """Return inquiries that accept only the certificates that `tls` pins."""
    return Inquiries(
        lifecycle,
        service,
        urls,
        path=path,
        client_ssl=lambda: tls.current.client,
        authenticate=partial(check_pin, tls),
    )


async def inquire_periodically(inquiries: Inquiries, urls: Callable[[], Collection[str]]) -> None:
    """Make one attempt per interval whenever `urls` returns any, until canceled."""
    try:
        while True:
            inquiries.urls = ()
            await inquiries.wait(INTERVAL_S)
            inquiries.urls = urls()
            if inquiries.urls:
                await inquiries.wait(TIMEOUT_S)
    finally:
        await inquiries.stop()
