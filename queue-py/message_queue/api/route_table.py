"""The definitions of the routes for messages, queues and the ring, with their documentation."""

from message_queue.api.frames import STREAM_PROTOCOL
from message_queue.api.handlers import Handlers
from message_queue.api.response_schemas import (
    Acknowledged,
    Configured,
    Created,
    CreatedBatch,
    Deliveries,
    Delivery,
    Extended,
    PeekedMessages,
    Purged,
    QueueList,
    QueueStats,
    Redriven,
    Returned,
    Ring,
    RingChangeResponse,
    SettledBatch,
)
from message_queue.api.schemas import (
    ONE_ID_OR_MANY,
    ONE_OR_MANY,
    WITH_RECEIPT,
    AckBody,
    ConsumeQuery,
    ExtendBody,
    NackBody,
    PeekQuery,
    ProduceBody,
    QueuesQuery,
    RedriveBody,
    RedriveQuery,
    RingBody,
    RingQuery,
    RouteQuery,
    SettingsBody,
)
from message_queue.vendor.nodekit.http.routes import Route

_QUEUE_PARAMETER = {"queue": 'The name of the queue. Example: "jobs"'}
_SETTLE_STATUSES = {
    200: "OK",
    400: "Invalid request, or a missing receipt",
    404: "The message ID was never issued",
    409: "The receipt is wrong or superseded",
    421: "Wrong node (forward=false)",
    503: "No quorum",
}
ROUTED_STATUSES = {
    200: "OK",
    400: "Invalid request",
    421: "Wrong node (forward=false)",
    503: "No quorum",
}
_RING_CHANGE_STATUSES = {
    202: "Accepted: partitions are starting to move",
    200: "The ring is already in the requested state",
    400: "Invalid request",
    409: "Another change is in progress, or too few nodes would be left",
    503: "No quorum",
}


def route_table(handlers: Handlers) -> tuple[Route, ...]:
    """Return the routes that `handlers` serves."""
    return (
        Route(
            "POST",
            "/produce",
            handlers.produce,
            "Store a message or a batch of messages",
            "send",
            body=ProduceBody,
            body_variants=ONE_OR_MANY,
            query=RouteQuery,
            response_types=(Created, CreatedBatch),
            responses={
                201: "Stored on a majority",
                200: "Deduplicated",
                429: "Queue or node is full",
                507: "Disk full",
                **ROUTED_STATUSES,
            },
            description="Responds when a majority of the queue's replicas has synced the "
            "message to disk. After an error with `definite` set to false, the message may have "
            "been stored, so retry only with a `dedupe_id`.\n\n"
            "The request's headers `traceparent` and `tracestate` (up to 512 characters) are "
            "copied to the message's `headers`, unless the message has its own. On `/stream`, "
            "add them to `headers` yourself.",
            body_example={"queue": "jobs", "body": {"resize": "cat.png"}},
        ),
        Route(
            "GET",
            "/consume",
            handlers.consume,
            "Lease messages",
            "receive",
            query=ConsumeQuery,
            response_types=(Delivery, Deliveries),
            responses={204: "Nothing to deliver", **ROUTED_STATUSES},
            is_safe=False,
            description="Hides the next messages from other consumers until their lease ends. A "
            "message that is not acknowledged by then is delivered again. A response holds at "
            "most 4 MiB of bodies, or one message. The status is also 204 if the node stops "
            "during the wait.\n\n"
            "With `whole_groups`, process the messages of a group in order. No other consumer "
            "receives a message of that group until all of them are settled or have expired.",
        ),
        Route(
            "POST",
            "/ack",
            handlers.ack,
            "Acknowledge messages and remove them permanently",
            "receive",
            body=AckBody,
            body_variants=ONE_ID_OR_MANY,
            query=RouteQuery,
            response_types=(Acknowledged, SettledBatch, Delivery, Deliveries),
            responses={204: "Acknowledged, and no next message is ready", **_SETTLE_STATUSES},
            description="An acknowledged message is never delivered again. Repeating an ack is "
            "safe. The status is also 409 if the message has become a dead letter. If a message "
            "with a group lacks its receipt, the status is 400 and no message is acknowledged.",
            body_example={"message_id": "b-1a2b3c4d000400-1-1604", "receipt": "1024.1"},
        ),
        Route(
            "POST",
            "/nack",
            handlers.nack,
            "Return a message to its queue",
            "receive",
            body=NackBody,
            body_variants=WITH_RECEIPT,
            query=RouteQuery,
            response_types=(Returned,),
            responses=_SETTLE_STATUSES,
            description="Ends the lease as a failed attempt. After `max_deliveries` attempts, "
            "the message becomes a dead letter. A message with a group does so only if that "
            "setting has been set. The `reason` is lost if the queue's owner changes before the "
            "message moves. The SQS API neither sets nor shows it.\n\n"
            "If the message would expire during the delay, the status is 400 and the lease "
            "continues. The error's `max_delay_ms` is the longest possible delay.",
            body_example={"message_id": "b-1a2b3c4d000400-1-1604", "receipt": "1024.1"},
        ),
        Route(
            "POST",
            "/extend",
            handlers.extend,
            "Extend a lease",
            "receive",
            body=ExtendBody,
            body_variants=WITH_RECEIPT,
            query=RouteQuery,
            response_types=(Extended,),
            responses=_SETTLE_STATUSES,
            description="Sets the remaining time of a lease. A lease can last 12 hours in total.",
            body_example={
                "message_id": "b-1a2b3c4d000400-1-1604",
                "receipt": "1024.1",
                "visibility_ms": 60000,
            },
        ),
        Route(
            "GET",
            "/queues",
            handlers.queues,
            "List queues",
            query=QueuesQuery,
            response_types=(QueueList,),
            responses={200: "OK", 400: "Invalid request"},
            description="Collects the queues from all nodes. An empty queue that was never "
            "configured may be missing. Such a queue is dropped when its owner changes, unless "
            "it has been subscribed to a topic. If thousands of such queues accumulate, those "
            "that have been unused longest are dropped too.",
        ),
        Route(
            "GET",
            "/queues/{queue}",
            handlers.queue,
            "Get a queue's statistics and settings",
            response_types=(QueueStats,),
            responses={200: "OK", 400: "Invalid request", 404: "No such queue", 503: "No quorum"},
            description="The counts come from the queue's owner.",
            path_params=_QUEUE_PARAMETER,
        ),
        Route(
            "PUT",
            "/queues/{queue}",
            handlers.configure,
            "Create or change a queue",
            "admin",
            body=SettingsBody,
            query=RouteQuery,
            response_types=(Configured,),
            responses=ROUTED_STATUSES,
            description="Changes the given settings and keeps the others. A configured queue "
            "exists until it is deleted. A change that would form a cycle of dead-letter queues "
            "gets 400.\n\n"
            "Dead-lettering needs both `max_deliveries` and `dead_letter`. An SQS queue starts "
            "with neither, so setting one gives the other its default, which is 5 or "
            "`<queue>.dead`. If you have disabled one of them on any other queue, setting the "
            "other only causes a warning.\n\n"
            "Each request is validated against the settings that exist when it arrives, so two "
            "concurrent requests can together create a cycle that is not detected.",
            path_params=_QUEUE_PARAMETER,
            body_example={"visibility_ms": 60000, "max_deliveries": 3},
        ),
        Route(
            "DELETE",
            "/queues/{queue}",
            handlers.delete,
            "Delete a queue with its messages",
            "admin",
            query=RouteQuery,
            response_types=(Purged,),
            responses=ROUTED_STATUSES,
            description="The queue's dead-letter queue and its subscriptions remain. A later "
            "message creates the queue again. The rules for purging a queue apply too.",
            path_params=_QUEUE_PARAMETER,
        ),
        Route(
            "GET",
            "/queues/{queue}/peek",
            handlers.peek,
            "List messages without leasing them",
            query=PeekQuery,
            response_types=(PeekedMessages,),
            responses=ROUTED_STATUSES,
            description="Shows the messages in one state. This does not count as a delivery.",
            path_params=_QUEUE_PARAMETER,
        ),
        Route(
            "DELETE",
            "/queues/{queue}/messages",
            handlers.purge,
            "Remove every message",
            "admin",
            query=RouteQuery,
            response_types=(Purged,),
            responses=ROUTED_STATUSES,
            description="Also removes delayed and leased messages, and the copies that topics "
            "keep for the queue. Purging a large queue takes seconds. During that time, a "
            "consume may wait 1.5 seconds and return 204. After a 503, some messages may "
            "remain, so repeat the request.\n\n"
            "A purge contacts the topics that have sent copies to the queue, including deleted "
            "ones. It fails with 503 until the partitions of those topics have a quorum. An "
            "unavailable topic that has not sent the queue a copy yet causes no error, and "
            "keeps its pending copies.",
            path_params=_QUEUE_PARAMETER,
        ),
        Route(
            "DELETE",
            "/queues/{queue}/messages/{id}",
            handlers.purge_message,
            "Remove one message, such as a dead letter",
            "admin",
            query=RouteQuery,
            response_types=(Purged,),
            responses={
                404: "The queue has no such message",
                409: "The message is in flight",
                **ROUTED_STATUSES,
            },
            description="For a dead letter, the queue in the path is the dead-letter queue.",
            path_params={
                **_QUEUE_PARAMETER,
                "id": 'The ID that a peek at the queue shows. Example: "b-1a2b3c4d000400-1-1604"',
            },
        ),
        Route(
            "POST",
            "/queues/{queue}/redrive",
            handlers.redrive,
            "Move dead letters back to their source queue",
            "admin",
            body=RedriveBody,
            body_is_optional=True,
            query=RedriveQuery,
            response_types=(Redriven,),
            responses={
                404: "The queue has no dead letter with this `id`",
                409: "A redrive is already in progress. With `id`, also if the message is in "
                "flight",
                **ROUTED_STATUSES,
            },
            description="The queue in the path is either the source queue or the dead-letter "
            "queue itself. The attempts of the moved messages start from zero. If the status is "
            "`redriving`, the statistics of the dead-letter queue show the progress in "
            "`redrive`.\n\n"
            "A token that is limited to some names gets 403 if other queues share the "
            "dead-letter queue, unless all those queues match. Dead letters whose source queue "
            "does not match stay in the dead-letter queue.",
            path_params=_QUEUE_PARAMETER,
        ),
        Route(
            "GET",
            "/ring",
            handlers.ring,
            "Get the placement of queues and partitions",
            query=RingQuery,
            response_types=(Ring,),
            responses={200: "OK", 400: "Invalid request"},
            description="Shows this node's view of the members, and of the owner and replicas "
            "of each partition.",
        ),
        Route(
            "POST",
            "/admin/join",
            handlers.join,
            "Add a node to the ring (see /events and /ring for progress)",
            "admin",
            body=RingBody,
            response_types=(RingChangeResponse,),
            responses=_RING_CHANGE_STATUSES,
            description="Start the new node with `--join` first. It then copies its share of "
            "the partitions. The change is complete when `/ring` shows a higher `version` than "
            "this response and `change` is null.",
        ),
        Route(
            "POST",
            "/admin/leave",
            handlers.leave,
            "Move a node's partitions away and remove it from the ring",
            "admin",
            body=RingBody,
            response_types=(RingChangeResponse,),
            responses={404: "No such node", **_RING_CHANGE_STATUSES},
            description="The node keeps serving until its partitions have moved. It can be "
            "stopped once `/ring` shows a higher `version` than this response and `change` is "
            "null.",
        ),
        Route(
            "GET",
            "/stream",
            handlers.stream,
            "Produce and consume over a WebSocket",
            "send or receive",
            responses={
                101: "Switching to the WebSocket protocol",
                400: "Bad handshake",
                426: "WebSocket upgrade required",
                503: "Too many streams",
            },
            description=STREAM_PROTOCOL,
            streams=True,
            is_safe=False,
        ),
    )
