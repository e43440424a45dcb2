"""Which files `raftq write` refuses or warns about before it sends a line."""

import gzip
from pathlib import Path

import pytest

from raftq.cli.messages.file_checks import check, format_from_suffix
from raftq.client.errors import FileRefused
from raftq.client.files.line_format import LineFormat
from raftq.client.files.source_file import SourceFile

#: More than one batch.
MANY = b'{"a": 1}\n' * 1200


def checked(file: Path, content: bytes, form: LineFormat | None = None) -> None:
    file.write_bytes(content)
    for _ in check(SourceFile(file), form or format_from_suffix(file)):
        pass


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("name", "content", "told"),
    [
        ("in", "h\u00e9\n".encode("utf-16"), "iconv -f UTF-16 "),
        ("in", "h\u00e9\nb\n".encode("utf-16-le"), "iconv -f UTF-16LE "),
        (
            "in",
            "\u043f\u0440\u0438\u0432\u0435\u0442, \u043a\u0430\u043a \u0434\u0435\u043b\u0430?\n".encode("utf-16-be"),
            "iconv -f UTF-16BE ",
        ),
        ("in.jsonl", '{"a": 1}\n'.encode("utf-16"), "iconv -f UTF-16 "),
        ("in.gz", gzip.compress(b"a\nb\n", mtime=0), "compressed file or a workbook"),
        ("in.xlsx", b"PK\x03\x04 and more", "save it as CSV"),
        ("in.jsonl", MANY + b'{"a": NaN}\n', "line 1201 of .* is not JSON: .* no NaN.* add --as-is"),
        ("in.jsonl", b"\n\n{'a': 1}\n", "line 3 of .* is not JSON"),
        ("in.jsonl", b'{"a": "h\xe9"}\n', "line 1 of .* is not UTF-8"),
        ("in.jsonl", b'{"a": 1}\r{"a": 2}\r', "end in .r, so they become one message"),
        ("in", b"a\rb\r", r"tr '\\r' '\\n' < .*, or add --as-is"),
        ("in.ndjson", b'{"a": 1} {"a": 2}\n', "more follows after the end. .* use jq -c [.] "),
        ("in.json", b'[\n  {"a": 1}\n]\n', "incomplete.* use jq -c '.\\[\\]' "),
        ("in.JSON", b'{\n  "a": 1\n}\n', "incomplete.* use jq -c [.] "),
        ("in.csv", b'a,b\r\n1,"one\ntwo"\r\n', "line 2 of .* a cell in quotes contains a line break"),
        ("in.csv", b'a;b\n1;2\n3;"one, ""two\n"""\n', "line 3 of "),
        ("in.csv", b'Report\n\na;b\n1;"one\ntwo"\n', "line 4 of "),
        ("in.tsv", b'a\tb\n1\t"one\n' + b"two\n" * 70_000 + b'"\n', "line 2 of "),
    ],
)
def test_a_file_with_lines_that_workers_would_misread_is_refused(
    tmp_path: Path, name: str, content: bytes, told: str
) -> None:
    with pytest.raises(FileRefused, match=told):
        checked(tmp_path / name, content)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("name", "content", "told"),
    [
        ("in", "h\u00e9\n".encode("utf-8-sig"), None),
        ("in", b"a\r\nb\r\n", None),
        ("in", b"\x00\x00\x01\r\x02", None),
        ("in.csv", b"name\nM\xfcller\n", "is not UTF-8"),
        ("in", b'{"body": 1}\n', "add --json-lines"),
        ("in.json", b'[{"a": 1}, {"a": 2}]\n', "has one list"),
        ("in.json", b"[" + b"1," * 600_000 + b"1]\n", "has 1,200,003 bytes: raftq read puts it together again"),
        ("in.jsonl", b'\xef\xbb\xbf{"a": 1}\r\n \r\n[2]\r\n\r\n', None),
        ("in", b'{"a": NaN}\n\n', None),
        ("in.csv", b'a,b\n1,5" disk\n"2","one, ""two"""\n\n' + b"x" * 200_000 + b"\n", None),
        ("in.csv", b'a;b\n1,"2\n3";4\n', None),
        ("in", b'"one\ntwo"\n', None),
        ("in", b"10%\r20%\r100%\n", None),
        ("in", b"\xff\x00\n", "workers get bytes"),
        ("in", "\u00e9".encode() * 40_000, None),
        ("in", b"a" + "\u00e9".encode() * 40_000, None),
        ("in", b"\x00\x01\x00\x02\x03\x00", None),
        ("in", b"", None),
        ("in.jsonl", b"", None),
        ("in.csv", b"", None),
    ],
)
def test_messages_that_may_surprise_workers_cause_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, name: str, content: bytes, told: str | None
) -> None:
    checked(tmp_path / name, content)
    if told is None:
        assert caplog.messages == []
    else:
        assert any(told in message for message in caplog.messages), caplog.messages


@pytest.mark.parametrize(
    ("line", "told"),
    [
        (b'{"id": 1}', "put the message into body"),
        (b"[1]", "give an object"),
        (b'{"priority": 1}', "body: is missing"),
        (b'{"body": 1, "priority": 11}', "priority: give a whole number from 0 to 9"),
        (b'{"body": 1, "attributes": {"a": [1]}}', "attributes"),
        (b'{"body": "?", "encoding": "base64"}', "not a base64 string"),
        (b'{"body": "h\xe9"}', "is not UTF-8"),
        (b'{"body": NaN}', "no NaN"),
    ],
)
def test_a_line_that_is_not_a_message_is_refused_with_its_number(tmp_path: Path, line: bytes, told: str) -> None:
    with pytest.raises(FileRefused, match=f"line 1201 of .*{told}"):
        checked(tmp_path / "in", b'{"body": 1}\n' * 1200 + line + b"\n", "messages")


def test_a_message_may_be_longer_than_a_batch(tmp_path: Path) -> None:
    checked(tmp_path / "in", b'{"body": "' + b"x" * 1_100_000 + b'"}', "messages")
