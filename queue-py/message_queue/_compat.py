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

    They are added at run time, so that they appear neither in the reference nor in type hints.
    """
    for source, target in ((_ClientInternals, client_class), (_MessageInternals, message_class)):
        for name, member in vars(source).items():
            if not name.startswith("_"):
                setattr(target, name, member)
    for name in ("id", "leased_until_ms", "lost", "receipt", "settled", "visibility_ms", "worker"):
        setattr(message_class, name, _delivery_attribute(name, getattr(message_class, name, None)))


def add_blocking_internals(client_class: type) -> None:
    """Let the blocking `QueueClient` show the attributes of the asyncio client that it wraps."""
    for name in ("held", "suspect", "timeout_s"):
        setattr(client_class, name, _inner_attribute(name))


def _inner_attribute(name: str) -> property:
    return property(
        lambda client: getattr(client.inner(), name),
        lambda client, value: setattr(client.inner(), name, value),
    )


def _delivery_attribute(name: str, documented: property | None) -> property:
    """Return a writable property for an attribute of a message's `Delivery`."""

    def set_value(message: Any, value: object) -> None:
        setattr(message._delivery, name, value)

    return (documented or property(attrgetter(f"_delivery.{name}"))).setter(set_value)


def _as_message(delivery: object) -> Any:
    return import_module("message_queue.client.message").Message(delivery)


class _ClientInternals:
    """The earlier members of `QueueClient`, whose work its `Session` now does."""

    @property
    def held(self: Any) -> dict[str, Any]:
        deliveries = list(self._session.held.values()) if self._session is not None else []
        return {delivery.id: _as_message(delivery) for delivery in deliveries}

    @property
    def suspect(self: Any) -> Any:
        return self._session and self._session.suspect and _as_message(self._session.suspect)

    async def ask(self: Any, item: dict[str, Any], *, repeatable: bool) -> Any:
        # Any node forwards an item to its owner, so the partition does not matter.
        return await self._current_session().request(0, dict(item), repeatable=repeatable)

    def say(self: Any, item: bytes) -> None:
        if self._session is not None:
            self._session.connection.send_item(item)

    def tell(self: Any) -> None:
        """Do nothing, because each subscription now sends its credit as soon as it is freed."""

    def forget(self: Any, subscription: Any) -> None:
        subscription.close()

    def began(self: Any, message: Any) -> None:
        self._current_session().mark_started(message._delivery)

    def done(self: Any, message: Any) -> None:
        self._current_session().mark_finished(message._delivery)

    def interrupted(self: Any, message: Any) -> None:
        self._current_session().handle_cancellation(message._delivery)

    def leave(self: Any, op: str, message: Any) -> None:
        self._current_session().settle_in_background(op, message._delivery)

    async def rest(self: Any, within_s: float) -> None:
        await self._current_session().wait_until_idle(within_s)


class _MessageInternals:
    """The earlier members of `Message`, whose work its `Delivery` now does."""

    @property
    def certain(self: Any) -> Any:
        return self._delivery.can_start

    async def begin(self: Any) -> None:
        await self._delivery.begin()

    def leave(self: Any, op: str) -> None:
        self._delivery.settle_in_background(op)

    def renew(self: Any, raw: Any, leased_ms: int, visibility_ms: int) -> None:
        self._delivery.renew(raw, leased_ms, visibility_ms)
