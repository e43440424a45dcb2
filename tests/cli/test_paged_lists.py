"""Long lists, printed page by page."""

import json
from collections.abc import AsyncIterator

import click
import pytest

from raftq.cli.common.paged_lists import Columns, print_pages

COLUMNS = Columns(("name",), lambda item: (item["name"],))


def command(as_json: bool) -> click.Context:
    """Return the context of a command that was given --json, or not."""
    context = click.Context(click.Command("list"))
    context.meta["raftq.as_json"] = as_json
    return context


async def three_pages(seen: list[str], capsys: pytest.CaptureFixture[str]) -> AsyncIterator[list[dict[str, str]]]:
    """Store the output before each page."""
    for page in (["a", "b"], [], ["c"]):
        seen.append(capsys.readouterr().out)
        yield [{"name": name} for name in page]


@pytest.mark.parametrize(
    ("as_json", "parts"), [(False, ["", "name\na\nb\n"]), (True, ['{"names":[', '{"name":"a"},{"name":"b"}'])]
)
async def test_a_page_is_printed_before_the_next_is_asked_for(
    as_json: bool, parts: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    seen: list[str] = []
    with command(as_json):
        assert await print_pages(three_pages(seen, capsys), "names", lambda _: COLUMNS)
    assert seen == [*parts, ""]
    rest = capsys.readouterr().out
    if as_json:
        assert json.loads("".join(seen) + rest) == {"names": [{"name": name} for name in "abc"]}
    else:
        assert rest == "c\n"


async def test_an_empty_list_is_a_json_document(capsys: pytest.CaptureFixture[str]) -> None:
    async def no_pages() -> AsyncIterator[list[dict[str, str]]]:
        yield []

    with command(as_json=False):
        assert not await print_pages(no_pages(), "names", lambda _: COLUMNS)
    with command(as_json=True):
        assert await print_pages(no_pages(), "names", lambda _: COLUMNS)
    assert capsys.readouterr().out == '{"names":[]}\n'
