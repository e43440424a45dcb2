"""Small slips in names, URLs and files are tolerated, or get advice that fits."""

import tomllib
from pathlib import Path

import click
import pytest

from raftq.cli.apply.sources import Sources
from raftq.cli.common.connection import ErrorHints, errors_as_fatal
from raftq.client.errors import Unavailable
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.settings import config_file
from tests.cli.conftest import Raftq


async def test_a_misspelt_queue_gets_the_similar_name(raftq: Raftq) -> None:
    await raftq("enqueue", "mails", "a")
    ended = await raftq("stats", "mail")
    assert ended.code == Exit.REFUSED
    assert "did you mean mails?" in ended.error
    assert "did you mean" not in (await raftq("stats", "reports")).error


@pytest.mark.parametrize(("url", "advice"), [(None, "add --url"), ("http://wrong", "check the URL")])
def test_only_a_user_without_a_url_is_advised_to_add_one(url: str | None, advice: str) -> None:
    with click.Context(click.Command("why")) as context:
        context.meta["raftq.url"] = url
        with pytest.raises(Fatal, match=advice), errors_as_fatal(ErrorHints()):
            raise Unavailable("no node responds")


@pytest.mark.sweep
@pytest.mark.parametrize(("name", "end", "ready"), [("a.txt", "jobs, 2 of them blank", 4), ("a.jsonl", "jobs", 2)])
async def test_write_mentions_the_blank_lines_that_it_has_sent(
    raftq: Raftq, tmp_path: Path, name: str, end: str, ready: int
) -> None:
    (tmp_path / name).write_text("1\n2\n\n \n")
    assert (await raftq("write", "jobs", str(tmp_path / name))).out.endswith(f"{end}\n")
    assert (await raftq("stats", "jobs", "--json")).json["ready"] == ready


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_both_kinds_of_toml_files_take_any_line_end_and_no_break_spaces(tmp_path: Path, newline: str) -> None:
    file = tmp_path / "a.toml"
    file.write_text("# Ada's\n\xa0a\xa0= 1\nb =\xa0'x'\n", encoding="utf-8", newline=newline)
    assert Sources([file]).values == config_file.read(file, ["a", "b"]) == {"a": 1, "b": "x"}


@pytest.mark.parametrize("body", ['"#\\"\xa0"', "'\xa0\\'", '"""\n"\n\xa0""""', "'''\n'\n\xa0'''"])
def test_a_body_keeps_its_no_break_spaces(tmp_path: Path, body: str) -> None:
    file = tmp_path / "a.toml"
    file.write_text(f"body =\xa0[{body},\xa0{body}]", encoding="utf-8")
    assert Sources([file]).values == tomllib.loads(f"body = [{body}, {body}]")
