"""Earlier spellings of public names, kept so that existing programs continue to work."""

from importlib import import_module
from operator import attrgetter
from typing import Any

from message_queue.vendor.nodekit.compat import alias_modules

_GROUPED_MODULES = {
    "node.lifecycle": "directory disk_monitor doctor recovery repair startup",
    "node.pacing": "spare_buffer sync_gathering tick_schedule",
    "node.partition": "batching body_reader dead_letters drop_reporter export lease_sharing "
    "memory_budget partition_leader peer_reads purging queue_keeper takeover",
    "node.ring": "bootstrap membership",
    "node.routing": "forwarding listing peer_table",
    "node.topics": "fanout publishing transfer_slots",
    "storage.integrity": "anchors inspection metadata_repair salvage scan",
}
"""For each package, the modules that were directly in its parent."""

MOVED_MODULES = {
    **{
        f"{group.partition('.')[0]}.{name}": [f"{group}.{name}"]
        for group, names in _GROUPED_MODULES.items()
        for name in names.split()
    },
    "api.moves": ["api.service"],
    "api.polling": ["api.service"],
    "cli.ring": ["cli.members"],
    "storage.quarantine": ["storage.segments"],
    "command": ["cli.main"],
    "client_delivery": [
        "client.delivery",
        "client.errors",
        "client.message",
        "client.subscription",
    ],
    "client_leases": ["client.leases"],
    "client_link": ["client.connection", "client.items", "client.link"],
}

alias_modules("message_queue", MOVED_MODULES)


def add_client_internals(client_class: type, message_class: type) -> None:
    """Add the internal members that earlier releases exposed on `QueueClient` and `Message`.

    They are added at run time, so that they appear neither in the reference nor in type hints. As
    members of a further base class, they come last in `help`, apart from the public methods.
    """
    # `importlib.reload` calls this function again with the same classes.
    client_class.__bases__ = (client_class.__bases__[0], _ClientInternals)
    message_class.__bases__ = (message_class.__bases__[0], _MessageInternals)
    for name in ("id", "leased_until_ms", "lost", "receipt", "settled", "visibility_ms", "worker"):
        documented = vars(message_class).get(name)
        owner = message_class if documented else _MessageInternals
        setattr(owner, name, _delivery_attribute(name, documented))


def add_blocking_internals(client_class: type) -> None:
    """Let the blocking `QueueClient` show the attributes of the asyncio client that it wraps."""
    for name in ("held", "suspect", "timeout_s"):
        setattr(client_class, name, _inner_attribute(name))


def _inner_attribute(name: str) -> property:
    return property(
        lambda client: getattr(client.inner(), name),
        lambda client, value: setattr(client.inner(), name, value),
        doc=f"The `{name}` of the client that `inner` returns.",
    )


def _delivery_attribute(name: str, documented: property | None) -> property:
    """Return a writable property for an attribute of a message's `Delivery`."""

    def set_value(message: Any, value: object) -> None:
        setattr(message._delivery, name, value)

    if documented:
        return documented.setter(set_value)
    return property(attrgetter(f"_delivery.{name}"), set_value, doc="Internal. Do not use.")


def _as_message(delivery: object) -> Any:
    return import_module("message_queue.client.message").Message(delivery)


class _ClientInternals:
    """The earlier members of `QueueClient`, whose work its `Session` now does."""

    @property
    def held(self: Any) -> dict[str, Any]:
        """Internal. The unsettled messages by their IDs."""
        deliveries = list(self._session.held.values()) if self._session is not None else []
        return {delivery.id: _as_message(delivery) for delivery in deliveries}

    @property
    def suspect(self: Any) -> Any:
        """Internal. The message that is on its last attempt after a crash, if there is one."""
        return self._session and self._session.suspect and _as_message(self._session.suspect)

    async def ask(self: Any, item: dict[str, Any], *, repeatable: bool) -> Any:
        """Internal. Send an item of the stream protocol, and return the response."""
        # Any node forwards an item to its owner, so the partition does not matter.
        return await self._current_session().request(0, dict(item), repeatable=repeatable)

    def say(self: Any, item: bytes) -> None:
        """Internal. Send an encoded item that has no response."""
        if self._session is not None:
            self._session.connection.send_item(item)

    def tell(self: Any) -> None:
        """Internal. Do nothing, because each subscription sends its own credit."""

    def forget(self: Any, subscription: Any) -> None:
        """Internal. Close a subscription."""
        subscription.close()

    def began(self: Any, message: Any) -> None:
        """Internal. Record that a message's job has started."""
        self._current_session().mark_started(message._delivery)

    def done(self: Any, message: Any) -> None:
        """Internal. Record that a message's job has ended."""
        self._current_session().mark_finished(message._delivery)

    def interrupted(self: Any, message: Any) -> None:
        """Internal. Record that a message's job was canceled."""
        self._current_session().handle_cancellation(message._delivery)

    def leave(self: Any, op: str, message: Any) -> None:
        """Internal. Settle the message in the background."""
        self._current_session().settle_in_background(op, message._delivery)

    async def rest(self: Any, within_s: float) -> None:
        """Internal. Wait until the client is idle."""
        await self._current_session().wait_until_idle(within_s)


class _MessageInternals:
    """The earlier members of `Message`, whose work its `Delivery` now does."""

    @property
    def certain(self: Any) -> Any:
        """Internal. Whether the job can start without a confirmation of the lease."""
        return self._delivery.can_start

    async def begin(self: Any) -> None:
        """Internal. Confirm the lease, and report that the job starts."""
        await self._delivery.begin()

    def leave(self: Any, op: str) -> None:
        """Internal. Settle the message in the background."""
        self._delivery.settle_in_background(op)

    def renew(self: Any, raw: Any, leased_ms: int, visibility_ms: int) -> None:
        """Internal. Adopt a new delivery of this message."""
        self._delivery.renew(raw, leased_ms, visibility_ms)
