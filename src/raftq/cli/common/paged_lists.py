"""Prints paginated lists from the API page by page, so that only one page is in memory."""

from collections.abc import AsyncIterator, Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import urlencode

from raftq.cli.common.connection import call_cluster, wants_json
from raftq.cli.common.output import echo, echo_exact
from raftq.cli.common.suggested_commands import complete_commands
from raftq.cli.common.table_output import Table
from raftq.client.encoding.body_encoding import encode_json

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient


_PAGE_ITEMS = 500


class Columns(NamedTuple):
    """The table layout of a list: its header, and a function that converts an item to a row."""

    header: tuple[str, ...]
    row: Callable[[Any], tuple[str, ...]]


def print_list(kind: str, prefix: str, columns: Columns, if_empty: str, **query: str) -> None:
    """Print all resources of one `kind` ("queues", "topics", "schedules") whose names begin with `prefix`, sorted by
    name.

    If there are none, print `if_empty` to stderr.
    """

    async def run(client: AsyncClient) -> None:
        if not await print_pages(fetch_pages(client, kind, prefix, **query), kind, lambda _: columns):
            echo(complete_commands(if_empty), err=True)

    call_cluster(run)


async def fetch_pages(
    client: AsyncClient, kind: str, prefix: str = "", **query: str
) -> AsyncIterator[list[dict[str, Any]]]:
    cursor: str | None = None
    while True:
        parameters = {"limit": _PAGE_ITEMS, "prefix": prefix, "cursor": cursor, **query}
        present = {name: value for name, value in parameters.items() if value}
        page = await client.read(f"/v1/{kind}?{urlencode(present)}", dict[str, Any])
        yield page[kind]
        cursor = page["cursor"]
        if cursor is None:
            return


async def print_pages[T](
    pages: AsyncIterator[Sequence[T]],
    name: str,
    make_columns: Callable[[Sequence[T]], Columns],
    to_json: Callable[[T], Any] = lambda item: item,
) -> bool:
    """Print the items as a table, or as one JSON document `{name: [...]}`. Return False if nothing was printed.

    `make_columns` is called with the first non-empty page. `to_json` converts an item to the value to encode.
    """
    columns: Columns | None = None
    if wants_json():
        echo(f'{{"{name}":[', nl=False)
    async for page in pages:
        if not page:
            continue
        is_first = columns is None
        if columns is None:
            columns = make_columns(page)
            table = Table(columns.header)
        if wants_json():
            echo_exact((b"" if is_first else b",") + b",".join(encode_json(to_json(item)) for item in page), nl=False)
        else:
            table.add([columns.row(item) for item in page])
    if wants_json():
        echo("]}")
    return wants_json() or columns is not None
