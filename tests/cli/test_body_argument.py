import pytest

from raftq.node.exit_codes import Exit
from tests.cli.conftest import Raftq


async def bodies(raftq: Raftq) -> list[object]:
    return [message["body"] for message in (await raftq("messages", "peek", "jobs", "--json")).json["messages"]]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("stdin", "body"),
    [
        (b"data\n", "data"),
        (b"data\r\n", "data"),
        (b"two\nlines\n\n", "two\nlines\n"),
        (b"data", "data"),
        ("grüße\n".encode("utf-16"), "grüße"),
        ("grüße\r\n".encode("utf-8-sig"), "grüße"),
        (b"\xff\x00\n", "/wAK"),
        (b"Zo\xeb", "Wm/r"),
        (b"\xff\xfe\x00\xd8  ", "//4A2CAg"),
    ],
)
async def test_a_hyphen_is_standard_input(raftq: Raftq, stdin: bytes, body: str) -> None:
    assert (await raftq("enqueue", "jobs", "-", stdin=stdin)).code == 0
    assert await bodies(raftq) == [body]


async def test_standard_input_may_be_json(raftq: Raftq) -> None:
    for text in (b'{"n": 1.50}\n', '\ufeff{"n": 1.50}'.encode(), '{"n": 1.50}'.encode("utf-16")):
        assert (await raftq("enqueue", "jobs", "-", "--body-json", stdin=text)).code == 0
    assert await bodies(raftq) == [{"n": 1.5}] * 3
    refused = await raftq("enqueue", "jobs", "-", "--body-json", stdin=b'{"n": 1,}')
    assert (refused.code, "trailing comma" in refused.error) == (Exit.USAGE, True)
    refused = await raftq("enqueue", "jobs", "-", "--body-json", stdin='{"n": 1}'.encode("utf-16-le"))
    assert (refused.code, "Encode the text as UTF-8" in refused.error) == (Exit.USAGE, True)
    refused = await raftq("enqueue", "jobs", "-", "--body-json", stdin=b"1\n2\n")
    assert (refused.code, "for a message per line, use raftq write" in refused.error) == (Exit.USAGE, True)


@pytest.mark.parametrize("stdin", [b"M\xfcller\n", "Miller\n".encode("utf-16-le"), b"\xff\x00\n"])
async def test_standard_input_that_is_not_text_causes_a_warning(raftq: Raftq, stdin: bytes) -> None:
    assert "workers get bytes" in (await raftq("enqueue", "jobs", "-", stdin=stdin)).error


async def test_topics_and_schedules_take_standard_input(raftq: Raftq) -> None:
    await raftq("topics", "create", "orders")
    await raftq("topics", "subscribe", "orders", "jobs")
    assert (await raftq("topics", "publish", "orders", "-", stdin=b"data\n")).out == "queues: 1\n"
    assert await bodies(raftq) == ["data"]
    every = ("--every", "5m", "--queue", "jobs", "--json")
    assert (await raftq("schedules", "set", "pulse", "-", *every, stdin=b"data\n")).json["message"]["body"] == "data"


async def test_after_two_hyphens_everything_is_text(raftq: Raftq) -> None:
    assert (await raftq("enqueue", "jobs", "--", "-", "–delay", "-5")).code == 0  # noqa: RUF001
    assert await bodies(raftq) == ["-", "–delay", "-5"]  # noqa: RUF001


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("arguments", "line"),
    [
        (["-"], "standard input is empty"),
        (["-", "-"], "write - once"),
        ([], "To read it from standard input, write -"),
        (["a", "–delay", "5m"], "write --delay"),  # noqa: RUF001
        (["a", "—delay=5m"], "write --delay"),
        (["a", "--delay", "5", "minutes"], "write --delay 5minutes"),
        (["“resize", "my", "cat.jpg”"], "a quote of a word processor"),
        (["@body.json", "--body-json"], "write - < body.json"),
        (["a", "-a", "country=de", "-a", "country=at"], "country='de' and country='at'"),
        (["a", "-a", "n=1", "--attribute-json", "n=1"], "n='1' and n=1"),
    ],
)
async def test_a_mistake_is_named_and_nothing_is_enqueued(raftq: Raftq, arguments: list[str], line: str) -> None:
    (raftq.folder / "body.json").write_text("{}")
    ended = await raftq("enqueue", "jobs", *arguments)
    assert (ended.code, ended.out, ended.error.count("\n")) == (Exit.USAGE, "", 1)
    assert line in ended.error


async def test_units_and_quotes_may_be_messages(raftq: Raftq) -> None:
    for arguments in (
        ["--delay", "0", "--", "m", "“a", "b”"],
        ["h", "--delay", "0", "1"],
        ["“c”", "“d”"],
        ["--", "--delay", "5", "s"],
    ):
        assert (await raftq("enqueue", "jobs", *arguments)).code == 0
    assert await bodies(raftq) == ["m", "“a", "b”", "h", "1", "“c”", "“d”", "--delay", "5", "s"]


async def test_a_queue_may_have_the_name_of_a_unit_and_texts_may_quote(raftq: Raftq) -> None:
    assert (await raftq("enqueue", "--delay", "5", "days", "a", "b")).code == 0
    assert (await raftq("enqueue", "jobs", "“She left,", "and came back.”")).code == 0


async def test_an_attribute_may_be_repeated_with_the_same_value(raftq: Raftq) -> None:
    assert (await raftq("enqueue", "jobs", "a", "-a", "country=de", "-a", "country=de")).code == 0


async def test_a_text_that_names_a_file_causes_a_warning(raftq: Raftq) -> None:
    (raftq.folder / "body.txt").write_text("hello")
    ended = await raftq("enqueue", "jobs", "@body.txt")
    assert "for the content of the file, write - < body.txt" in ended.error
    assert (await raftq("enqueue", "jobs", "@ada")).error == ""
    assert await bodies(raftq) == ["@body.txt", "@ada"]
