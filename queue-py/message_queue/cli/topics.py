"""The subcommands that manage topics and their subscriptions."""

from functools import partial
from typing import Any

import click

from message_queue.cli.program import (
    administer,
    confirm,
    connection_options,
    main,
    print_list,
    print_removal,
    yes_option,
)
from message_queue.vendor.nodekit.cli import commands
lazy from message_queue.client.administration import (
    Administrator,
    describe_replaced,
    describe_topic,
    find_subscription,
    store_subscription,
)
lazy from message_queue.client.requests import encode_argument
lazy from message_queue.vendor.nodekit.cli import terminal
lazy from message_queue.vendor.nodekit.client.credentials import Token
lazy from message_queue.vendor.nodekit.formats.strict_json import check_unique_keys


@main.command(short_help="List the topics and their subscriptions.")
@connection_options
@commands.as_json
def topics(url: tuple[str, ...], token: Token | None, as_json: bool) -> None:
    """List the topics, with one row for each subscribed queue.

    PENDING counts the messages that have not reached the queue yet, for example because it is full.
    The exit code is 69 if some topics cannot be listed, because they have no owner.
    """
    print_rows = partial(_print_topics, as_json=as_json)
    administer(url, token, lambda client: print_list(client.topics(), print_rows))


def _print_topics(rows: list[Any], *, as_json: bool) -> None:
    if not as_json:
        rows = [
            {"topic": row["topic"], **subscription}
            for row in rows
            for subscription in row["subscriptions"] or [{}]
        ]
    terminal.print_table(("topic", "queue", "pending", "filter"), rows, always_json=as_json)


@main.command("create-topic", short_help="Create a topic.")
@connection_options
@click.argument("topic")
def create_topic(url: tuple[str, ...], token: Token | None, topic: str) -> None:
    """Create TOPIC unless it exists, so that it accepts messages before it has subscribers."""
    administer(url, token, lambda client: client.create_topic(topic))


@main.command("delete-topic", short_help="Delete a topic with its subscriptions.")
@connection_options
@commands.as_json
@yes_option
@click.argument("topic")
def delete_topic(
    url: tuple[str, ...], token: Token | None, as_json: bool, yes: bool, topic: str
) -> None:
    """Delete TOPIC with its subscriptions, and print the number of pending messages that are lost.

    The queues keep the messages that they have received.
    """
    info = administer(url, token, lambda client: describe_topic(client, topic))
    subscriptions = len(info.pending) + info.raw.get("hidden_subscriptions", 0)
    pending = sum(info.pending.values()) + info.raw.get("hidden_pending", 0)
    content = f"its subscriptions ({subscriptions:,}) and their pending messages ({pending:,})"
    confirm(f"Delete {terminal.escape(topic)} with {content}?", yes)
    count = administer(url, token, lambda client: client.delete_topic(topic))
    print_removal({"topic": topic, "status": "deleted", "messages": count}, as_json)


@main.command(short_help="Subscribe a queue to a topic.")
@connection_options
@yes_option
@click.option(
    "--filter",
    "filters",
    multiple=True,
    metavar="NAME=VALUE|JSON",
    help="Accept only messages with this header. If the option is repeated, each NAME must have "
    "one of its VALUEs. Alternatively, give one filter as a JSON object.",
)
@click.argument("topic")
@click.argument("queue")
def subscribe(
    url: tuple[str, ...],
    token: Token | None,
    yes: bool,
    filters: tuple[str, ...],
    topic: str,
    queue: str,
) -> None:
    """Make QUEUE receive a copy of each message that is published to TOPIC from now on.

    The topic and the queue are created if necessary. If QUEUE is already subscribed with another
    filter, the command shows that filter and prompts before replacing it. Without --filter, it
    removes the filter. A subscription that receives SNS envelopes keeps them.

    \b
    message-queue subscribe events billing --filter kind=order --filter kind=refund
    message-queue subscribe events audit --filter '{"amount": [{"numeric": [">", 100]}]}'

    A JSON filter has the syntax of an SNS filter policy, with up to 150 conditions and 32 KiB. It
    maps header names to lists of conditions. A message matches if each named header satisfies at
    least one of its conditions:

    \b
    "order", 5, true, null             Equals the value.
    {"prefix": "eu-"}                  Starts with the text.
    {"suffix": ".png"}                 Ends with the text.
    {"equals-ignore-case": "Order"}    Equals the text in any case.
    {"wildcard": "img-*.png"}          Fits the pattern, where * is any text.
    {"cidr": "10.0.0.0/24"}            Is an IPv4 or IPv6 address in the network.
    {"numeric": [">", 0, "<=", 5]}     Satisfies one or two comparisons.
    {"anything-but": ["test", "demo"]} Is present and has none of the values.
    {"exists": false}                  Is absent, or with true, present.

    A string never equals a number, and `publish --header` always sends strings. "numeric" matches
    only numbers. "prefix", "suffix", "equals-ignore-case" and "wildcard" match only strings.

    In a wildcard, a backslash escapes * or itself. "anything-but" also takes a prefix, suffix or
    wildcard condition. A single condition needs no list. The key "$or" holds a list of filters, of
    which one must match.
    """  # noqa: D301 - click's \b marker needs a regular string
    conditions = _parse_filter(filters)
    old = administer(url, token, lambda client: find_subscription(client, topic, queue))
    if replaced := describe_replaced(old, conditions):
        action = "Replace it" if conditions else "Replace it with one that has no filter"
        subscription = terminal.escape(f"{queue} has a subscription to {topic} with {replaced}")
        confirm(f"{subscription}. {action}?", yes)

    async def store(client: Administrator) -> None:
        await store_subscription(client, topic, queue, encode_argument(conditions, "filter"), old)

    administer(url, token, store)


def _parse_filter(filters: tuple[str, ...]) -> Any:
    """Convert the values of `--filter` into a filter, or into None if there are none."""
    if len(filters) == 1 and filters[0].lstrip().startswith("{"):
        try:
            value = commands.parse_value(filters[0], as_json=True)
            check_unique_keys(bytes(value))
        except click.UsageError as error:
            raise click.UsageError(error.message.replace("--json", "--filter", 1)) from None
        except ValueError as error:
            raise click.UsageError(f"--filter: {error}. List its conditions together.") from None
        return value
    conditions: dict[str, list[str]] = {}
    for text in filters:
        name, separator, value = text.partition("=")
        if not (name and separator) or name.lstrip().startswith("{"):
            raise click.UsageError("--filter must have the form NAME=VALUE, or be one JSON object")
        conditions.setdefault(name, []).append(value)
    return conditions or None


@main.command(short_help="Unsubscribe a queue from a topic.")
@connection_options
@commands.as_json
@yes_option
@click.argument("topic")
@click.argument("queue")
def unsubscribe(
    url: tuple[str, ...], token: Token | None, as_json: bool, yes: bool, topic: str, queue: str
) -> None:
    """Unsubscribe QUEUE from TOPIC, and print the number of pending messages that are lost.

    The queue keeps the messages that it has received. The command prompts only if some are pending.
    """
    pending = administer(url, token, lambda client: describe_topic(client, topic)).pending
    if queue not in pending:
        commands.fail(f"{queue} is not subscribed to {topic}", 1)
    if pending[queue]:
        action = terminal.escape(f"Unsubscribe {queue} from {topic}")
        confirm(f"{action} and discard its pending messages ({pending[queue]:,})?", yes)
    count = administer(url, token, lambda client: client.unsubscribe(topic, queue))
    row = {"topic": topic, "queue": queue, "status": "unsubscribed", "messages": count}
    print_removal(row, as_json)
