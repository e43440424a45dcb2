"""The `raftq topics` commands: manage topics and the queues subscribed to them."""

from typing import TYPE_CHECKING, Any

import click
import msgspec

from raftq.cli.common.command_group import CommandGroup
from raftq.cli.common.confirmation import confirm, yes_option
from raftq.cli.common.connection import ErrorHints, call_cluster, print_if_json, print_result, queue_options
from raftq.cli.common.name_arguments import queue_argument, topic_argument
from raftq.cli.common.output import echo
from raftq.cli.common.paged_lists import Columns, print_list
from raftq.cli.common.table_output import format_value, print_table
from raftq.cli.messages.commands import publish
from raftq.cli.messages.message_options import filter_option
from raftq.client.validation import queue_name

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient
    from raftq.client.settings import Filter

_HINTS = ErrorHints(unknown="check with raftq topics show")


@click.group(
    cls=CommandGroup,
    examples=(
        "raftq topics create orders",
        "raftq topics subscribe orders invoices",
        """raftq topics subscribe orders audit --filter '{"total": [{"numeric": [">=", 1000]}]}'""",
        "raftq topics publish orders hello -a country=de",
        "raftq topics show orders",
    ),
)
def topics() -> None:
    """Publish a message to many queues at once."""


@topics.command("list")
@click.option("--prefix", default="", help="List only topics whose names begin with this prefix.")
@queue_options
def list_all(prefix: str) -> None:
    """List the topics."""
    columns = Columns(("topic", "published"), lambda item: (item["name"], format_value(item["published"])))
    print_list("topics", prefix, columns, "there are no topics: to create one, raftq topics create")


@topics.command()
@topic_argument()
@queue_options
def show(topic: str) -> None:
    """Show a topic with its subscriptions."""

    async def look(client: AsyncClient) -> dict[str, Any]:
        path = f"/v1/topics/{queue_name(topic)}"
        return await client.read(path, dict[str, Any]) | await client.read(f"{path}/subscriptions", dict[str, Any])

    details = call_cluster(look)
    if print_if_json(details):
        return
    echo(f"{topic}: {details['published']:,} messages published")
    rows = [
        (item["queue"], msgspec.json.encode(item["filter"]).decode() if item["filter"] else "none")
        for item in details["subscriptions"]
    ]
    print_table([("queue", "filter"), *rows], head=True)


@topics.command()
@click.argument("topic")
@queue_options
def create(topic: str) -> None:
    """Create a topic, unless it exists."""
    call_cluster(lambda client: client.define_topic(topic), hints=_HINTS)
    print_result({"name": topic}, f"the topic {topic} can be used")


@topics.command()
@topic_argument()
@queue_argument()
@filter_option
@queue_options
def subscribe(topic: str, queue: str, message_filter: dict[str, Any] | None) -> None:
    """Subscribe a queue to a topic, or change its filter.

    The queue gets the messages that are published from now on. If the queue does not exist, it is created. A queue that
    is already subscribed keeps its filter if you leave out --filter. To remove the filter, add --filter '{}'.
    """

    async def change(client: AsyncClient) -> Filter:
        if message_filter is None:
            for item in await client.subscriptions(topic):
                if item["queue"] == queue:
                    return item["filter"]
        await client.subscribe(topic, queue, message_filter)
        return message_filter or {}

    active_filter = call_cluster(change, hints=_HINTS)
    print_result({"topic": topic, "queue": queue, "filter": active_filter}, f"{queue} is subscribed to {topic}")


@topics.command()
@topic_argument()
@queue_argument()
@queue_options
def unsubscribe(topic: str, queue: str) -> None:
    """Remove a subscription. The queue keeps its messages."""
    call_cluster(lambda client: client.unsubscribe(topic, queue), hints=_HINTS)
    print_result({"topic": topic, "queue": queue}, f"{queue} is no longer subscribed to {topic}")


topics.add_command(publish)


@topics.command()
@topic_argument()
@yes_option
@queue_options
def delete(topic: str, yes: bool) -> None:
    """Delete a topic with its subscriptions. The queues stay."""
    confirm(f"Delete the topic {topic} and its subscriptions?", yes)
    call_cluster(lambda client: client.delete_topic(topic), hints=ErrorHints(unknown="check with raftq topics list"))
    print_result({"name": topic}, f"deleted {topic}")
