"""The queue's rows, including those of SQS and SNS."""

from collections.abc import Callable
from itertools import batched
from typing import Any, Final

import msgspec

from testkit.bench.wide.case import Case, for_each, take
from testkit.bench.wide.services import common
from testkit.bench.wide.table import BATCH, LINEAR, VALUE, Need, Row, Service, constant, linear
from testkit.cluster import until
from testkit.cluster.client_calls import resolve

HOUR_S: Final = 3600
IDLE_S: Final = 20  # A consumer that receives nothing for this long has failed.
ITEMS_PER_GROUP: Final = 10
BACKLOG: Final = constant(1000)
MAX_BATCH: Final = 1000
AWS_BATCH: Final = 10  # The largest batch of SQS and SNS.
AWS_BATCHES: Final = linear(3 * AWS_BATCH)
ACCOUNT: Final = "000000000000"
TAGS: Final = [{"Key": "team", "Value": "shop"}]


class Record(msgspec.Struct):
    """The type of the items of `Case.records`."""

    id: str
    price: float
    tags: list[int]


def url(x: Case) -> str:
    return x.session.cluster.url(0, f"/{ACCOUNT}/{x.name}")


def arn(x: Case, service: str, suffix: str = "") -> str:
    return f"arn:aws:{service}:us-east-1:{ACCOUNT}:{x.name}{suffix}"


def subscribe_sns(x: Case) -> Any:
    fields = {"TopicArn": arn(x, "sns"), "Protocol": "sqs", "Endpoint": arn(x, "sqs")}
    return x.client.subscribe(**fields)["SubscriptionArn"]


def check_batch(response: dict[str, Any]) -> None:
    """Check a batch of SQS or SNS, whose status is 200 even if some of its entries have failed."""
    assert not response.get("Failed"), response["Failed"]


def list_pages(x: Case, action: str, **fields: Any) -> list[Any]:
    return list(x.client.get_paginator(action).paginate(**fields))


# --- Preparation ----------------------------------------------------------------------------------


async def create(x: Case) -> None:
    """Create a topic and a queue with the case's name, and subscribe the queue."""
    await x.admin.create_queue(x.name)
    await x.admin.subscribe(x.name, x.name)


async def fill(x: Case, bodies: list[Any] | None = None, **options: Any) -> None:
    """Add some messages to the case's queue. The default is `count` times the case's value."""
    for batch in batched(bodies or x.values, MAX_BATCH, strict=False):
        await x.admin.produce_many(x.name, batch, **options)


async def refill(x: Case, bodies: list[Any] | None = None) -> None:
    await x.admin.create_queue(x.name)
    await x.admin.purge(x.name)
    await fill(x, bodies)


async def lease(x: Case, queue: str, count: int) -> list[Any]:
    fields = {"queue": queue, "max": count, "visibility_ms": HOUR_S * 1000}
    messages: list[Any] = (await x.http("GET /consume", **fields))["messages"]
    return messages


async def fill_with_unavailable(x: Case) -> None:
    """Add `count` messages of each kind that a consumer has to skip."""
    await fill(x, delay=HOUR_S)
    await fill(x, group_id="blocked")
    await fill(x)
    while await x.http("GET /consume", queue=x.name, max=MAX_BATCH, visibility_ms=HOUR_S * 1000):
        pass


async def fill_dead_letters(x: Case) -> None:
    await x.admin.create_queue(x.name)
    await x.admin.configure(x.name, max_deliveries=1)
    await refill(x)
    messages = await take(x.admin.consume(x.name, prefetch=x.count, idle=IDLE_S), x.count)
    await for_each(messages, lambda message: message.nack())

    async def has_moved() -> bool:
        return bool((await x.admin.queue(x.name)).dead == x.count)

    await until(has_moved)


async def subscribe_tenants(x: Case) -> None:
    """Subscribe `count` queues to the case's topic, each with a filter for its own name."""
    await x.admin.create_topic(x.name)
    x.cleanups.push_async_callback(for_each, x.names, x.admin.delete_queue)
    x.cleanups.push_async_callback(x.admin.delete_topic, x.name)
    await for_each(x.names, lambda n: x.admin.subscribe(x.name, n, filter={"to": [n, "all"]}))


async def subscribe(x: Case) -> Any:
    """Subscribe the case's queue. For SNS, return the subscription's ARN."""
    await x.admin.create_queue(x.name)
    if x.interface == "sns":
        return subscribe_sns(x)
    return await x.admin.subscribe(x.name, x.name)


async def unsubscribe(x: Case) -> None:
    await subscribe(x)
    await x.admin.unsubscribe(x.name, x.name)


async def back_up(x: Case) -> None:
    await fill(x)
    x.run("backup", x.name)


async def add_entries(x: Case) -> None:
    """Add queues with ready, delayed, grouped and leased messages, and topics that feed some."""
    queues = x.names[::ITEMS_PER_GROUP]
    kinds: list[dict[str, Any]] = [{}, {"delay": HOUR_S}, {"group_id": "a"}, {"ttl": HOUR_S}]
    bodies = [x.value] * ITEMS_PER_GROUP

    async def add_queue(number: int) -> None:
        await x.admin.create_queue(queues[number])
        await x.admin.produce_many(queues[number], bodies, **kinds[number % len(kinds)])
        await x.admin.subscribe(queues[number // ITEMS_PER_GROUP], queues[number])

    await for_each(range(len(queues)), add_queue)
    for queue in queues[:: len(kinds)]:
        await lease(x, queue, ITEMS_PER_GROUP // 2)


async def add_bulk(x: Case) -> None:
    for queue in x.names:
        await x.admin.produce(queue, x.value)


async def clean(x: Case) -> None:
    topics = {topic.name for topic in await x.admin.topics()}
    queues = {queue.name for queue in await x.admin.queues()}
    await for_each(topics & {x.name}, x.admin.delete_topic)
    await for_each(queues & {x.name, f"{x.name}.dead"}, x.admin.delete_queue)


# --- Calls with several steps ---------------------------------------------------------------------


def receive(x: Case, settle: Callable[[Any], object], count: int = 1, **options: Any) -> Any:
    """Receive messages with either Python client, and settle each one."""
    messages = x.client.consume(x.name, prefetch=min(count, 100), idle=IDLE_S, **options)
    return take(messages, count, settle)


async def extend_and_ack(message: Any) -> None:
    await resolve(message.extend(visibility=HOUR_S))
    await resolve(message.ack())


async def stop_consuming(x: Case) -> None:
    """Stop a consumer that has prefetched all messages. Its client cannot consume again."""
    await take(
        x.prepared.consume(x.name, prefetch=x.count, idle=IDLE_S),
        handle=lambda message: x.prepared.stop_consuming() or message.ack(),
    )


async def open_consumer(x: Case) -> Any:
    await refill(x)
    return await x.session.open_client(x.interface, x.cleanups)


async def receive_http(x: Case, route: str, **fields: Any) -> None:
    message = await x.http("GET /consume", queue=x.name)
    await x.http(route, message_id=message["id"], receipt=message["receipt"], **fields)


async def receive_batch_http(x: Case) -> None:
    messages = await lease(x, x.name, x.count)
    assert len(messages) == x.count
    await x.http("POST /ack", message_ids=[message["id"] for message in messages])


def receive_sqs(x: Case, settle: Callable[..., Any], **fields: Any) -> None:
    [message] = x.client.receive_message(QueueUrl=url(x))["Messages"]
    settle(QueueUrl=url(x), ReceiptHandle=message["ReceiptHandle"], **fields)


def receive_batches_sqs(x: Case, settle: Callable[..., Any], **fields: Any) -> None:
    for batch in batched(x.names, AWS_BATCH, strict=False):
        response = x.client.receive_message(QueueUrl=url(x), MaxNumberOfMessages=len(batch))
        entries = [
            {"Id": name, "ReceiptHandle": message["ReceiptHandle"], **fields}
            for name, message in zip(batch, response["Messages"], strict=True)
        ]
        check_batch(settle(QueueUrl=url(x), Entries=entries))


def send_batches(x: Case, send: Callable[[list[Any]], Any], body_field: str) -> None:
    for batch in batched(x.names, AWS_BATCH, strict=False):
        check_batch(send([{"Id": name, body_field: x.value} for name in batch]))


async def redrive_sqs(x: Case) -> None:
    source = arn(x, "sqs", ".dead")
    x.client.start_message_move_task(SourceArn=source)
    await until(
        lambda: (
            x.client.list_message_move_tasks(SourceArn=source)["Results"][0]["Status"]
            == "COMPLETED"
        )
    )


def publish_to(name: str, need: Need, recipient: Callable[[Case], str]) -> Row:
    """Return a row that publishes to a topic with `count` filtered subscriptions."""
    return Row(
        name,
        count=need,
        setup=subscribe_tenants,
        client=lambda x: x.client.publish(x.name, x.value, headers={"to": recipient(x)}),
        http=lambda x: x.http(
            "POST /publish", topic=x.name, body=x.value, headers={"to": recipient(x)}
        ),
    )


MESSAGE_ROWS: Final = (
    Row(
        "produce",
        size=VALUE,
        setup=create,
        client=lambda x: x.client.produce(x.name, x.value),
        http=lambda x: x.http("POST /produce", queue=x.name, body=x.value),
        command=lambda x: x.run("send", x.name, stdin=x.value),
        sqs=lambda x: x.client.send_message(QueueUrl=url(x), MessageBody=x.value),
    ),
    Row(
        "produce-typed",
        count=linear(300),
        setup=lambda x: msgspec.convert(x.records, list[Record]),
        client=lambda x: x.client.produce(x.name, x.shared),
    ),
    Row(
        "produce-many",
        count=BATCH,
        setup=create,
        client=lambda x: x.client.produce_many(x.name, x.values),
        http=lambda x: x.http(
            "POST /produce", queue=x.name, messages=[{"body": value} for value in x.values]
        ),
        command=lambda x: x.run("send", x.name, "--lines", stdin="\n".join(x.values)),
    ),
    Row(
        "send-batches",
        count=AWS_BATCHES,
        setup=create,
        sqs=lambda x: send_batches(
            x, lambda e: x.client.send_message_batch(QueueUrl=url(x), Entries=e), "MessageBody"
        ),
        sns=lambda x: send_batches(
            x,
            lambda e: x.client.publish_batch(TopicArn=arn(x, "sns"), PublishBatchRequestEntries=e),
            "Message",
        ),
    ),
    Row(
        "consume",
        size=VALUE,
        prepare=refill,
        client=lambda x: receive(x, lambda message: message.ack()),
        http=lambda x: receive_http(x, "POST /ack"),
        command=lambda x: x.run("receive", x.name),
        sqs=lambda x: receive_sqs(x, x.client.delete_message),
    ),
    Row(
        "consume-typed",
        count=linear(300),
        prepare=lambda x: refill(x, [x.records]),
        client=lambda x: receive(x, lambda message: message.ack(), type=list[Record]),
    ),
    Row(
        "consume-many",
        count=linear(10),
        prepare=refill,
        client=lambda x: receive(x, lambda message: message.ack(), x.count),
        http=receive_batch_http,
        command=lambda x: x.run("receive", x.name, "--max", x.count),
    ),
    Row(
        "receive-batches",
        count=AWS_BATCHES,
        prepare=refill,
        sqs=lambda x: receive_batches_sqs(x, x.client.delete_message_batch),
    ),
    Row(
        "consume-from-backlog",
        count=BACKLOG,
        setup=fill,
        prepare=lambda x: fill(x, [x.value]),
        client=lambda x: receive(x, lambda message: message.ack()),
        http=lambda x: receive_http(x, "POST /ack"),
    ),
    Row(
        "consume-past-unavailable",
        count=BACKLOG,
        setup=fill_with_unavailable,
        prepare=lambda x: fill(x, [x.value]),
        client=lambda x: receive(x, lambda message: message.ack()),
        http=lambda x: receive_http(x, "POST /ack"),
        sqs=lambda x: receive_sqs(x, x.client.delete_message),
    ),
    Row(
        "work",
        count=linear(3),
        prepare=refill,
        command=lambda x: x.run("work", x.name, "--idle", 0.1, "true"),
    ),
    Row(
        "nack",
        size=VALUE,
        prepare=refill,
        client=lambda x: receive(x, lambda message: message.nack(delay=HOUR_S)),
        http=lambda x: receive_http(x, "POST /nack", delay_ms=HOUR_S * 1000),
    ),
    Row(
        "give-back",
        size=VALUE,
        prepare=refill,
        client=lambda x: receive(x, lambda message: message.give_back(delay=HOUR_S)),
    ),
    Row(
        "extend",
        size=VALUE,
        prepare=refill,
        client=lambda x: receive(x, extend_and_ack),
        http=lambda x: receive_http(x, "POST /extend", visibility_ms=HOUR_S * 1000),
        sqs=lambda x: receive_sqs(x, x.client.change_message_visibility, VisibilityTimeout=HOUR_S),
    ),
    Row(
        "extend-batches",
        count=AWS_BATCHES,
        prepare=refill,
        sqs=lambda x: receive_batches_sqs(
            x, x.client.change_message_visibility_batch, VisibilityTimeout=HOUR_S
        ),
    ),
    Row("stop-consuming", count=BATCH, prepare=open_consumer, client=stop_consuming),
    Row(
        "peek",
        size=VALUE,
        count=BACKLOG,
        setup=fill,
        finds=True,
        client=lambda x: x.client.peek(x.name),
        http=lambda x: x.http("GET /queues/{queue}/peek", queue=x.name),
        command=lambda x: x.run("peek", x.name),
    ),
    Row(
        "peek-delayed",
        count=BACKLOG,
        setup=fill_with_unavailable,
        finds=True,
        asyncio=lambda x: x.client.peek(x.name, state="delayed"),
    ),
    Row(
        "purge",
        count=BATCH,
        prepare=fill,
        client=lambda x: x.client.purge(x.name),
        http=lambda x: x.http("DELETE /queues/{queue}/messages", queue=x.name),
        command=lambda x: x.run("purge", x.name, "--yes"),
        sqs=lambda x: x.client.purge_queue(QueueUrl=url(x)),
    ),
    Row(
        "purge-one",
        count=BACKLOG,
        setup=fill,
        prepare=lambda x: x.admin.produce(x.name, x.value),
        finds=True,
        client=lambda x: x.client.purge(x.name, x.prepared),
        http=lambda x: x.http("DELETE /queues/{queue}/messages/{id}", queue=x.name, id=x.prepared),
    ),
    Row(
        "redrive",
        size=VALUE,
        count=linear(20),
        prepare=fill_dead_letters,
        client=lambda x: x.client.redrive(x.name),
        http=lambda x: x.http("POST /queues/{queue}/redrive", queue=x.name),
        command=lambda x: x.run("redrive", x.name),
        sqs=redrive_sqs,
    ),
)
QUEUE_ROWS: Final = (
    Row(
        "create-queue",
        prepare=lambda x: x.cleanups.push_async_callback(x.admin.delete_queue, x.new_name),
        client=lambda x: x.client.create_queue(x.new_name),
        http=lambda x: x.http("PUT /queues/{queue}", queue=x.new_name, max_deliveries=3),
        command=lambda x: x.run("create", x.new_name),
        sqs=lambda x: x.client.create_queue(QueueName=x.new_name),
    ),
    Row(
        "configure",
        count=BACKLOG,
        setup=refill,
        prepare=lambda x: x.admin.configure(x.name, visibility=30),
        client=lambda x: x.client.configure(x.name, visibility=60),
        command=lambda x: x.run("configure", x.name, "--visibility", 60),
        sqs=lambda x: x.client.set_queue_attributes(
            QueueUrl=url(x), Attributes={"VisibilityTimeout": "60"}
        ),
    ),
    Row(
        "delete-queue",
        count=BATCH,
        prepare=refill,
        client=lambda x: x.client.delete_queue(x.name),
        http=lambda x: x.http("DELETE /queues/{queue}", queue=x.name),
        command=lambda x: x.run("delete", x.name, "--yes"),
        sqs=lambda x: x.client.delete_queue(QueueUrl=url(x)),
    ),
    Row(
        "queue",
        count=BACKLOG,
        setup=fill_with_unavailable,
        client=lambda x: x.client.queue(x.name),
        http=lambda x: x.http("GET /queues/{queue}", queue=x.name),
        command=lambda x: x.run("queues", x.name),
        sqs=lambda x: x.client.get_queue_attributes(QueueUrl=url(x), AttributeNames=["All"]),
    ),
    Row(
        "queues",
        entries=LINEAR,
        client=lambda x: x.client.queues(),
        http=lambda x: x.http("GET /queues"),
        command=lambda x: x.run("queues"),
        sqs=lambda x: list_pages(x, "list_queues", PaginationConfig={"PageSize": 1000}),
    ),
    Row("queues-page", http=lambda x: x.http("GET /queues", most=100)),
    Row("queue-url", setup=create, sqs=lambda x: x.client.get_queue_url(QueueName=x.name)),
    Row(
        "dead-letter-sources",
        setup=create,
        sqs=lambda x: x.client.list_dead_letter_source_queues(QueueUrl=url(x)),
    ),
    Row(
        "tags",
        setup=create,
        sqs=lambda x: [
            x.client.tag_queue(QueueUrl=url(x), Tags={"team": "shop"}),
            x.client.list_queue_tags(QueueUrl=url(x)),
            x.client.untag_queue(QueueUrl=url(x), TagKeys=["team"]),
        ],
        sns=lambda x: [
            x.client.tag_resource(ResourceArn=arn(x, "sns"), Tags=TAGS),
            x.client.list_tags_for_resource(ResourceArn=arn(x, "sns")),
            x.client.untag_resource(ResourceArn=arn(x, "sns"), TagKeys=["team"]),
        ],
    ),
    Row("backup", entries=LINEAR, bulk=LINEAR, command=lambda x: x.run("backup", "--force", "all")),
    Row("backup-page", entries=LINEAR, bulk=LINEAR, http=lambda x: x.http("GET /admin/backup")),
    Row(
        "restore",
        size=VALUE,
        count=linear(300),
        entries=LINEAR,  # The command checks the whole file, which includes the unrelated data.
        bulk=LINEAR,
        setup=back_up,
        prepare=lambda x: x.admin.purge(x.name),
        command=lambda x: x.run("restore", x.name, "--queue", x.name),
    ),
    Row("overview", entries=LINEAR, http=lambda x: x.http("GET /overview")),
    Row("ring", http=lambda x: x.http("GET /ring")),
    Row("nodes", http=lambda x: x.http("GET /nodes")),
)
TOPIC_ROWS: Final = (
    Row(
        "publish",
        size=VALUE,
        setup=create,
        client=lambda x: x.client.publish(x.name, x.value),
        http=lambda x: x.http("POST /publish", topic=x.name, body=x.value),
        command=lambda x: x.run("publish", x.name, stdin=x.value),
        sns=lambda x: x.client.publish(TopicArn=arn(x, "sns"), Message=x.value),
    ),
    Row(
        "publish-many",
        count=BATCH,
        setup=create,
        client=lambda x: x.client.publish_many(x.name, x.values),
    ),
    publish_to("publish-to-all", linear(20), lambda _: "all"),
    publish_to("publish-to-one", constant(50), lambda x: x.names[0]),
    Row(
        "subscribe",
        count=constant(50),
        setup=subscribe_tenants,
        prepare=unsubscribe,
        client=lambda x: x.client.subscribe(x.name, x.name),
        http=lambda x: x.http(
            "PUT /topics/{topic}/subscriptions/{queue}", topic=x.name, queue=x.name
        ),
        command=lambda x: x.run("subscribe", x.name, x.name),
        sns=subscribe_sns,
    ),
    Row(
        "unsubscribe",
        count=constant(50),
        setup=subscribe_tenants,
        prepare=subscribe,
        client=lambda x: x.client.unsubscribe(x.name, x.name),
        http=lambda x: x.http(
            "DELETE /topics/{topic}/subscriptions/{queue}", topic=x.name, queue=x.name
        ),
        command=lambda x: x.run("unsubscribe", x.name, x.name),
        sns=lambda x: x.client.unsubscribe(SubscriptionArn=x.prepared),
    ),
    Row(
        "subscriptions",
        count=linear(50),
        setup=subscribe_tenants,
        client=lambda x: x.client.subscriptions(x.name),
        http=lambda x: x.http("GET /topics/{topic}", topic=x.name),
        sns=lambda x: list_pages(x, "list_subscriptions_by_topic", TopicArn=arn(x, "sns")),
    ),
    Row("all-subscriptions", entries=LINEAR, sns=lambda x: list_pages(x, "list_subscriptions")),
    Row(
        "subscription-attributes",
        count=constant(50),
        setup=subscribe_tenants,
        prepare=subscribe,
        sns=lambda x: [
            x.client.set_subscription_attributes(
                SubscriptionArn=x.prepared, AttributeName="FilterPolicy", AttributeValue='{"a":[1]}'
            ),
            x.client.get_subscription_attributes(SubscriptionArn=x.prepared),
        ],
    ),
    Row(
        "topic-attributes",
        count=constant(50),
        setup=subscribe_tenants,
        sns=lambda x: [
            x.client.set_topic_attributes(
                TopicArn=arn(x, "sns"), AttributeName="DisplayName", AttributeValue=x.new_name
            ),
            x.client.get_topic_attributes(TopicArn=arn(x, "sns")),
        ],
    ),
    Row(
        "create-topic",
        prepare=lambda x: x.cleanups.push_async_callback(x.admin.delete_topic, x.new_name),
        client=lambda x: x.client.create_topic(x.new_name),
        http=lambda x: x.http("PUT /topics/{topic}", topic=x.new_name),
        command=lambda x: x.run("create-topic", x.new_name),
        sns=lambda x: x.client.create_topic(Name=x.new_name),
    ),
    Row(
        "delete-topic",
        prepare=create,
        client=lambda x: x.client.delete_topic(x.name),
        http=lambda x: x.http("DELETE /topics/{topic}", topic=x.name),
        command=lambda x: x.run("delete-topic", x.name, "--yes"),
        sns=lambda x: x.client.delete_topic(TopicArn=arn(x, "sns")),
    ),
    Row(
        "topics",
        entries=LINEAR,
        client=lambda x: x.client.topics(),
        http=lambda x: x.http("GET /topics"),
        command=lambda x: x.run("topics"),
        sns=lambda x: list_pages(x, "list_topics"),
    ),
)
SERVICE: Final = Service(
    "queue",
    "queue",
    (*MESSAGE_ROWS, *QUEUE_ROWS, *TOPIC_ROWS, *common.ROWS),
    add_entries,
    add_bulk,
    clean,
)
