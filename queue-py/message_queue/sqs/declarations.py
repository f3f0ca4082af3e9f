"""The queues and topics that `--queues_file` declares, and their creation at startup.

Applying the file never removes anything, so every node can apply it at every start.
queue-py/docs/reference.md lists the file's keys.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from time import time
from typing import Any

import msgspec
from msgspec import Struct

from message_queue.api.schemas import SettingsBody, SubscriptionBody, check_name
from message_queue.core.delivery.message import default_settings, is_fifo
from message_queue.core.kept_retention import find_kept_retention
from message_queue.core.operations import (
    ConfigureTopic,
    Response,
    ShowQueue,
    Subscribe,
    Subscription,
)
from message_queue.core.topic_filter import parse_filter
from message_queue.node.node import QueueNode
from message_queue.node.service import NodeService
from message_queue.sqs import attributes
from message_queue.sqs.errors import SqsError
from message_queue.sqs.protections import warn_if_requested
from message_queue.sqs.sns.attributes import CREATED_BY_SNS, to_new_topic_changes
from message_queue.vendor.nodekit.config.settings import ConfigError
from message_queue.vendor.nodekit.formats import strict_json
from message_queue.vendor.nodekit.formats.json_codec import stringify_values
from message_queue.vendor.nodekit.http.errors import ApiError

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.05
RETRY_S = 0.2
MAX_CONCURRENT = 32
MAX_NOT_READY_S = 30.0
"""How long a node that could serve stays not ready while it applies the file.

Without a limit, a declaration that the cluster cannot store would stall a rolling restart.
"""


class QueueDeclaration(SettingsBody, frozen=True, forbid_unknown_fields=True):
    """The fields of `PUT /queues/{queue}`, and the queue's SQS attributes."""

    sqs: dict[str, str | int | bool | dict[str, Any]] = msgspec.field(default_factory=dict)


class TopicDeclaration(Struct, frozen=True, forbid_unknown_fields=True):
    """A topic's SNS attributes, and its subscriptions with the fields of their route, by queue."""

    subscriptions: dict[str, dict[str, Any]] = {}
    sns: dict[str, str | int | bool | dict[str, Any]] = {}


class _Document(Struct, frozen=True, forbid_unknown_fields=True):
    """The file. Its entries are converted one by one, so that an error can name the entry."""

    queues: dict[str, Any] = {}
    topics: dict[str, Any] = {}


class Declarations(Struct, eq=False):
    """The validated contents of a queues file.

    Attributes:
        queues: The changes to the settings of each queue.
        topics: The subscriptions of each topic, by queue.
        topic_attributes: The changes to the attributes of each topic.
    """

    queues: dict[str, dict[str, Any]] = {}
    topics: dict[str, dict[str, Subscription]] = {}
    topic_attributes: dict[str, dict[str, str | None]] = {}

    @classmethod
    def load(cls, path: Path) -> Declarations:
        """Read and validate a file, or raise `ConfigError`."""
        declarations = cls()
        try:
            document = strict_json.decode(path.read_bytes(), _Document)
            for name, entry in document.queues.items():
                declarations.queues[name] = _parse_entry(
                    "queue", name, partial(_queue, name, entry)
                )
            for name, entry in document.topics.items():
                declarations.topics[name] = _parse_entry("topic", name, partial(_topic, entry))
                declarations.topic_attributes[name] = _parse_entry(
                    "topic", name, partial(_topic_attributes, name, entry)
                )
            declarations._add_named_queues()
            declarations.queues_in_stages()  # Check for dead-letter cycles.
        except OSError as error:
            raise ConfigError(f"--queues_file: cannot read {path}: {error.strerror}") from None
        except (ValueError, RecursionError) as error:
            raise ConfigError(f"--queues_file: {path}: {error}") from None
        return declarations

    def _add_named_queues(self) -> None:
        """Declare every queue that is named, because SQS clients can use only existing queues."""
        for changes in list(self.queues.values()):
            if (target := changes.get("dead_letter")) is not None:
                self.queues.setdefault(target, {"sqs": {}} if "sqs" in changes else {})
        for subscriptions in self.topics.values():
            for queue in subscriptions:
                self.queues.setdefault(queue, {})

    def queues_in_stages(self) -> list[list[str]]:
        """Group the queues so that each one comes in a later stage than its dead-letter queue.

        In any other order, the settings that are not replaced yet could form a dead-letter cycle.

        Raises:
            ValueError: The declared settings form a cycle.
        """
        stages: dict[int, list[str]] = {}
        for queue in self.queues:
            chain = [queue]
            while (name := chain[-1]) in self.queues:
                target = self.queues[name].get("dead_letter", default_settings(name).dead_letter)
                if target is None:
                    break
                if target in chain:
                    raise ValueError(f"dead letters would circle: {' -> '.join([*chain, target])}")
                chain.append(target)
            stages.setdefault(len(chain), []).append(queue)
        return [stages[length] for length in sorted(stages)]


class DeclaringService(NodeService):
    """A node's service that becomes ready only when the declared queues and topics exist."""

    def __init__(self, node: QueueNode, declarations: Declarations) -> None:
        super().__init__(node)
        self._declarations = declarations
        self._not_ready_until_s = math.inf if declarations.queues or declarations.topics else 0.0
        self._slots = asyncio.Semaphore(MAX_CONCURRENT)

    def not_ready_reason(self) -> str | None:
        """Return the reason why this node is not ready, or None if it is ready."""
        reason = super().not_ready_reason()
        if reason is None and asyncio.get_running_loop().time() < self._not_ready_until_s:
            return "creating the queues and topics of --queues_file"
        return reason

    async def apply_declarations(self) -> None:
        """Wait for the cluster, and store the declarations. Temporary errors are retried."""
        if not self._not_ready_until_s:
            return
        while super().not_ready_reason() is not None:  # noqa: ASYNC110 - no event signals this
            await asyncio.sleep(POLL_INTERVAL_S)
        self._not_ready_until_s = asyncio.get_running_loop().time() + MAX_NOT_READY_S
        queues, topics = self._declarations.queues, self._declarations.topics
        for name in (*queues, *topics):
            if name != name.strip():
                log.warning(
                    "--queues_file: %r and %r are different names. "
                    "Remove the white space if it is not intended",
                    name,
                    name.strip(),
                )
        for name, changes in queues.items():
            warn_if_requested(f"queue {name}", changes.get("sqs", {}))
        for stage in self._declarations.queues_in_stages():
            await asyncio.gather(
                *(
                    self._store(f"queue {name}", partial(self._configure_queue, name))
                    for name in stage
                )
            )
        await asyncio.gather(*map(self._store_topic, topics))
        self._not_ready_until_s = 0.0
        log.info("--queues_file: applied %d queues and %d topics", len(queues), len(topics))

    async def _store_topic(self, topic: str) -> None:
        changes = self._declarations.topic_attributes[topic]
        warn_if_requested(f"topic {topic}", changes)
        await self._store(f"topic {topic}", partial(self.execute, ConfigureTopic(topic, changes)))
        for queue, options in self._declarations.topics[topic].items():
            request = partial(self.execute, Subscribe(topic, queue, options))
            await self._store(f"the subscription of {queue} to {topic}", request)

    async def _store(self, description: str, request: Callable[[], Awaitable[Response]]) -> None:
        """Repeat a request until its response is final, and log a rejection."""
        async with self._slots:
            while (response := await request()).status in (429, 503, 507):  # noqa: ASYNC110
                await asyncio.sleep(RETRY_S)
        if response.status != 200:
            log.error("--queues_file: cannot store %s: %s", description, response.body.decode())

    async def _configure_queue(self, queue: str) -> Response:
        """Store a queue's settings. A new queue with SQS attributes starts with SQS's defaults."""
        changes = self._declarations.queues[queue]
        target = changes.get("dead_letter")
        if "sqs" in changes and target is not None and is_fifo(target) != is_fifo(queue):
            log.warning(
                "--queues_file: only one of %s and its dead-letter queue %s is a FIFO queue, which "
                "SQS and CreateQueue would reject",
                queue,
                target,
            )
        response = await self.execute(ShowQueue(queue, with_configured=True))
        if response.status not in (200, 404):
            return response
        if (kept := find_kept_retention(response, changes.get("retention_ms"))) is not None:
            log.warning("--queues_file: %s", kept)
            changes = {name: value for name, value in changes.items() if name != "retention_ms"}
        if "sqs" in changes:
            if response.status == 404:
                defaults = dict(attributes.NEW_QUEUE_SETTINGS)
                if changes.get("max_deliveries") or changes.get("dead_letter"):
                    # One of the two needs the other, which therefore keeps its native default.
                    del defaults["max_deliveries"], defaults["dead_letter"]
                changes = {**defaults, **changes}
            stored = msgspec.json.decode(response.body)["settings"].get("sqs") or {}
            if attributes.CREATED_KEY not in stored:
                keys = attributes.CREATED_KEY, attributes.MODIFIED_KEY
                changes = {**changes, "sqs": changes["sqs"] | dict.fromkeys(keys, str(int(time())))}
        return await self.configure(queue, msgspec.json.encode(changes))


def _parse_entry[T](kind: str, name: str, parse: Callable[[], T]) -> T:
    """Check an entry's name and return `parse()`, or raise a `ValueError` that names the entry."""
    try:
        if not name:
            raise ValueError("the name is empty")
        check_name(name, "name")
        return parse()
    except ApiError as error:
        reason = f"{error.details['field']}: {error.details['detail']}"
    except (ValueError, msgspec.MsgspecError, SqsError) as error:
        reason = str(error)
    raise ValueError(f"{kind} {name[:256]!r}: {reason}")


def _queue(name: str, entry: Any) -> dict[str, Any]:
    """Convert the declaration of a queue into the changes for a `Configure` operation."""
    declaration = msgspec.convert(entry, QueueDeclaration)
    changes = {key: value for key, value in entry.items() if key != "sqs"}
    if "sqs" in entry:
        requested = attributes.normalize(stringify_values(declaration.sqs))
        attributes.check_queue_name(
            name, {"FifoQueue": str(name.endswith(".fifo")).lower()} | requested
        )
        attributes.validate(name, requested)
        attributes.parse_redrive_allow_policy(requested.get("RedriveAllowPolicy", ""))
        sqs_changes = attributes.to_settings_changes(requested, now_s=0)
        del sqs_changes["sqs"][attributes.MODIFIED_KEY]
        if overlap := changes.keys() & sqs_changes.keys():
            raise ValueError(f"{min(overlap)} is also set by an SQS attribute")
        changes |= sqs_changes
    if changes.get("dead_letter") is not None:
        check_name(changes["dead_letter"], "dead_letter")
    return changes


def _topic(entry: Any) -> dict[str, Subscription]:
    return {
        queue: _parse_entry("subscription of", queue, partial(_subscription, options))
        for queue, options in msgspec.convert(entry, TopicDeclaration).subscriptions.items()
    }


def _topic_attributes(name: str, entry: Any) -> dict[str, str | None]:
    """Convert the declaration of a topic into the changes for a `ConfigureTopic` operation."""
    if "sns" not in entry:
        return {}
    requested = stringify_values(msgspec.convert(entry, TopicDeclaration).sns)
    requested.setdefault("FifoTopic", str(name.endswith(".fifo")))
    return {**CREATED_BY_SNS, **to_new_topic_changes(name, requested)}


def _subscription(entry: dict[str, Any]) -> Subscription:
    options = msgspec.convert(entry, SubscriptionBody)
    parse_filter(options.filter or {})
    return Subscription(options.filter, options.envelope)
