"""Data that is written once, under the previous release, and must survive the whole run.

The visitors overwrite their data within seconds, so they would not notice the loss of old data.
"""

from typing import Final

from testkit.rehearsal.deployment.service import Service

VALUES: Final = {f"old{number}": f"old-value-{number}" for number in range(10)}


async def write(service: Service) -> None:
    """Store each value as a lock's holder, a message, a cached value or a secret."""
    for key, value in VALUES.items():
        path, body = {
            "lock": ("/acquire", {"lock_name": key, "client_id": value}),
            "queue": ("/produce", {"queue": key, "body": value, "dedupe_id": key}),
            "cache": ("/write", {"key": key, "value": value}),
            "secure": ("/set", {"key": key, "value": value}),
        }[service.name]
        await service.call("POST", path, body)


async def check(service: Service) -> None:
    """Require that each value is stored exactly once."""
    for key, value in VALUES.items():
        values = await _read(service, key)
        assert values == [value], f"{service.name} has {values} for {key} instead of {value!r}"


async def _read(service: Service, key: str) -> list[str]:
    if service.name == "lock":
        lock = await service.call("GET", f"/locks/{key}")
        return [holder["client_id"] for holder in lock["holders"]]
    if service.name == "queue":
        queue = await service.call("GET", f"/queues/{key}/peek?max=10")
        return [message["body"] for message in queue["messages"]]
    path = "/read" if service.name == "cache" else "/get"
    return [(await service.call("GET", f"{path}?key={key}"))["value"]]
