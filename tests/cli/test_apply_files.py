"""The files of `raftq apply`: the ways in which people save them, their errors, and their merging."""

import codecs
import subprocess
import sys
from pathlib import Path

import pytest

from raftq.cli.apply.declarations import Declarations
from raftq.cli.apply.sources import Sources
from raftq.node.exit_codes import Exit, Fatal

CLEAN = '''name = "shop"
[queues."mails.dead"]
retention_seconds = "14d"
[schedules.digest]
cron = "@daily"
queue = "mails"
message.body = """Grüße
Ada"""
'''
SCHEDULE = '[schedules.s]\nqueue = "q"\ncron = "@daily"\n'


def read(folder: Path, *contents: str | bytes) -> Declarations:
    files = [folder / f"{number}.toml" for number in range(len(contents))]
    for file, content in zip(files, contents, strict=True):
        file.write_bytes(content.encode() if isinstance(content, str) else content)
    return Declarations(Sources(files))


@pytest.mark.parametrize(
    "saved",
    [
        CLEAN.replace("\n", "\r\n").encode(),
        CLEAN.replace("\n", "\r").encode(),
        codecs.BOM_UTF8 + CLEAN.encode(),
        CLEAN.replace("\n", "\r\n").encode("utf-16"),
        CLEAN.strip().encode(),
    ],
    ids=["CRLF", "CR", "BOM", "UTF-16", "no final newline"],
)
def test_a_file_means_the_same_however_it_was_saved(tmp_path: Path, saved: bytes) -> None:
    declared = read(tmp_path, saved)
    assert (declared.name, declared.queues["mails.dead"].settings) == ("shop", {"retention_seconds": 14 * 86_400})
    assert declared.schedules["digest"]["message"]["body"].text.decode() == '"Grüße\\nAda"'


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("text", "line", "cause"),
    [
        ("[queues.mails]\n[queues.mails.dead]\nmax_leased = 1", 3, 'as [queues."mails.dead"]'),
        ("[queues.shop.mails.dead]", 2, 'as [queues."shop.mails.dead"]'),
        ("[queues.mails.archive]", 2, 'as [queues."mails.archive"]'),
        ("[topics.shop.sales]", 2, 'as [topics."shop.sales"]'),
        ("[schedules.shop.digest]\nmessage = { body = 1 }", 2, 'as [schedules."shop.digest"]'),
        ("[queues.q]\nsubscriptions = { shop.sales = {} }", 3, 'write it as "shop.sales"'),
        ("[queues.q]\nrate_limt = 1", 3, "did you mean rate_limit?"),
        ("[queues.q]\nretention = 1", 3, "did you mean retention_seconds?"),
        ("[queues.q]\nbackof = { initial_seconds = 1 }", 3, "did you mean backoff?"),
        ("[queue.q]", 2, "did you mean queues?"),
        ("[[queues]]", 2, "give a table, as [queues.NAME]"),
        (SCHEDULE + "body = { report = 1 }", 5, "write message.body"),
        ('[queues.q]\nprefix = "q"', 3, "move prefix to the top"),
        ('prefix = "shop."\n[queues.q]', 3, "does not begin with the file's prefix"),
        ('[queues."a b"]', 2, "queues.a b: "),
        ("[queues.q]\npaused = false", 3, "a file cannot pause or resume"),
        ("[queues.q]\n\n# rate_limit = 0\nrate_limit = 0", 5, "give a whole number from 1 to 1,000,000"),
        ("[queues.q]\nrate_limit = 1.000", 3, "give a whole number"),
        ('[queues.q]\nlease_seconds = "1:30"', 3, "ambiguous"),
        ("[queues.q]\nlease_seconds = 00:01:30", 3, "no dates or times"),
        ("[queues.q]\nlease_seconds = nan", 3, "not JSON"),
        ('[queues.q]\ndead_letter_queue = "none"', 3, "would be a queue with that name"),
        ('[queues.q.backoff]\ninitial_seconds = "2m"\nmax_seconds = 60', 4, "give at least initial_seconds"),
        ("[queues.q]\narchive = false", 3, 'give "on" or "no-bodies" or "off"'),
        ('[queues.q.subscriptions.t]\nsize = [\n  { numeric = [">"] },\n]', 2, "numeric"),
        ('[schedules.s]\nqueue = "q"', 2, "give either cron or interval_seconds"),
        (SCHEDULE + "message.body = { day = 2027-01-04 }", 5, "put 2027-01-04 into quotes"),
        (SCHEDULE + "message.body_json = '{'", 5, "body_json: "),
        pytest.param(SCHEDULE + f"message.body_json = '{'[' * 20_000}{']' * 20_000}'", 5, "too deeply", id="nested"),
        (SCHEDULE + "message.priority = 10", 5, "from 0 to 9"),
        (SCHEDULE + "message.attributes.tick = 1", 5, "raftq sets this attribute"),
        (SCHEDULE + "message.attributes.list = [1]", 5, "attributes"),
    ],
)
def test_an_error_names_the_file_the_line_and_the_cause(tmp_path: Path, text: str, line: int, cause: str) -> None:
    with pytest.raises(Fatal) as raised:
        read(tmp_path, f'name = "shop"\n{text}')
    assert raised.value.code == Exit.FILE_REFUSED
    assert str(raised.value).startswith(f"{tmp_path / '0.toml'}, line {line}: ")
    assert cause in str(raised.value)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"", "the file needs a name"),
        (b'name = "a"\n[queues.q]\nlease_seconds = 5m', "line 3 is 'lease_seconds = 5m': put text into quotes"),
        (b"max_bytes = 16MiB # per queue", 'as max_bytes = "16MiB"'),
        (b"fair = True", "use lower case, as fair = true"),
        (b"rate_limit = null", "TOML has no null"),
        (b"message = { body = daily }", "Invalid value (at line 1, column 20)"),
        (b"name: shop", "not YAML"),
        (b"<<<<<<< HEAD", "resolve the merge conflict"),
        (b'name = "a"\n[queues.q]\n[queues.q]', "line 3, '[queues.q]', repeats a line above"),
        (CLEAN.encode("cp1252"), "line 7 is not UTF-8"),
    ],
)
def test_a_file_that_cannot_be_used_is_refused(tmp_path: Path, content: bytes, cause: str) -> None:
    with pytest.raises(Fatal, match=r"0\.toml") as raised:
        read(tmp_path, content)
    assert cause in str(raised.value)


def test_the_error_for_a_table_in_braces_over_several_lines_is_true_for_this_python(tmp_path: Path) -> None:
    with pytest.raises(Fatal, match="line 3") as raised:
        read(tmp_path, b'name = "a"\n[schedules.report]\nmessage = { body = daily,\n  priority = 1 }')
    assert ("must end on the same line" in str(raised.value)) == (sys.version_info < (3, 15))


def test_later_files_override_single_settings(tmp_path: Path) -> None:
    base = """name = "shop"
    [queues.q]
    rate_limit = 10
    max_leased = 3
    max_bytes = "1MiB"
    backoff = { initial_seconds = 1, max_seconds = "1h" }
    subscriptions = { sales = {} }
    [schedules.s]
    cron = "@daily"
    time_zone = "Europe/Berlin"
    queue = "q"
    message = { body = { a = 1 }, priority = 2 }
    """
    staging = """[queues.q]
    rate_limit = 1
    max_leased = "default"
    backoff.max_seconds = 5
    subscriptions = {}
    [schedules.s]
    interval_seconds = "5m"
    message.body = { b = 2 }
    """
    declared = read(tmp_path, base, staging)
    backoff = {"initial_seconds": 1, "factor": 2, "max_seconds": 5}
    assert declared.queues["q"].settings == {
        "rate_limit": 1,
        "max_leased": None,
        "max_bytes": 1 << 20,
        "backoff": backoff,
    }
    assert declared.queues["q"].subscriptions == {}
    message = declared.schedules["s"].pop("message")
    assert declared.schedules["s"] == {"queue": "q", "interval_seconds": 300}
    assert (message["body"].text, message["priority"]) == (b'{"b":2}', 2)


def test_an_error_names_the_file_that_has_the_value(tmp_path: Path) -> None:
    with pytest.raises(Fatal, match=r"1\.toml, line 2"):
        read(tmp_path, 'name = "a"\n[queues.q]\nrate_limit = 1', "[queues.q]\nrate_limit = 0")
    with pytest.raises(Fatal, match=r"0\.toml, line 3"):
        read(tmp_path, 'name = "a"\n[queues.q]\nrate_limit = 0', "[queues.q]\nmax_leased = 1")


@pytest.mark.slow
def test_the_commands_need_none_of_the_packages_of_a_node() -> None:
    packages = "cramjam cronsim cryptography lmdb prometheus_client pysyncobj structlog uvloop xxhash"
    program = f"""import sys
sys.modules.update(dict.fromkeys({packages!r}.split()))
import raftq.cli.apply.commands, raftq.cli.apply.export, raftq.cli.apply.plan"""
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False).stderr == ""
