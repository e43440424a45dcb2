"""The table of `raftq queues list`: the counts of each queue, with its own share of its dead-letter queue."""

from collections.abc import AsyncIterator, Sequence
from typing import TYPE_CHECKING, Any

from raftq.cli.common.connection import wants_json
from raftq.cli.common.output import echo
from raftq.cli.common.paged_lists import Columns, fetch_pages, print_pages
from raftq.cli.common.suggested_commands import complete_commands, suggest
from raftq.cli.monitoring.stats import QUEUE_COLUMNS, queue_counts
from raftq.client.errors import Refused
from raftq.client.models import Origins
from raftq.client.operations.queues import dead_letters_to

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient

_STATES = ("ready", "leased", "delayed")


async def print_queues(client: AsyncClient, prefix: str) -> None:
    """Print the queues whose names begin with `prefix`."""
    #: Dead-letter queue -> its counts, or None if they are unknown.
    origins: dict[str, Origins | None] = {}

    uncounted: list[str] = []

    async def pages() -> AsyncIterator[list[dict[str, Any]]]:
        async for page in fetch_pages(client, "queues", prefix, stats="true"):
            empty = {queue["name"] for queue in page if not any(queue["stats"][state] for state in _STATES)}
            for name in [] if wants_json() else _dead_letter_queues(page):
                if name not in origins:
                    origins[name] = Origins(origins={}) if name in empty else await _read_origins(client, name)
            yield page

    def columns(_first: Sequence[dict[str, Any]]) -> Columns:
        if not origins:
            return Columns(QUEUE_COLUMNS, lambda queue: queue_counts(queue).cells())
        return Columns((*QUEUE_COLUMNS, "dead"), lambda queue: (*queue_counts(queue).cells(), dead_letters(queue)))

    def dead_letters(queue: dict[str, Any]) -> str:
        if (counts := origins.get(dead_letters_to(queue) or "")) is None:
            return "-"
        names = [queue["name"], *[f"{queue['name']}.{index}" for index in range(queue.get("partitions") or 0)]]
        count = sum(counts.origins.get(name, 0) for name in names)
        if not counts.estimated:
            return f"{count:,}"
        if count:
            return f"~{count:,}"
        uncounted.append(queue["name"])
        return "?"

    if not await print_pages(pages(), "queues", columns):
        echo(complete_commands("there are no queues: to create one, raftq enqueue jobs hello"), err=True)
    if uncounted:
        command = suggest("jobs", "dead", queue=uncounted[0])
        echo(f"?: none in a sample of the dead-letter queue. To search all of it: {command}", err=True)


def _dead_letter_queues(page: Sequence[dict[str, Any]]) -> list[str]:
    """Most queues have no `QUEUE.dead`. One that exists is listed near its source."""
    listed = {queue["name"] for queue in page}
    targets = [(queue, dead_letters_to(queue)) for queue in page]
    return [name for queue, name in targets if name and (queue["dead_letter_queue"] or name in listed)]


async def _read_origins(client: AsyncClient, queue: str) -> Origins | None:
    try:
        return await client.origins(queue)
    except Refused as error:  # the token may not read the queue, or the queue is missing
        return Origins(origins={}) if error.type.endswith("/unknown-queue") else None
