"""The porting guide's equivalents of Celery's ways to retry and to stop, copied from its table into a real worker."""

import re
import subprocess
import sys
from pathlib import Path
from textwrap import indent

import pytest

from raftq import Client
from tests.docs.blocks import ROOT

pytestmark = pytest.mark.extended

PAGE = (ROOT / "docs/integrations/porting.md").read_text(encoding="utf-8")
SECTION = PAGE.partition("## Retry or stop from inside a task")[2].partition("\n## ")[0]
#: Celery's code -> the equivalent.
ROWS = dict(re.findall(r"^\| (`.*?) \| `(.*?)` \|", SECTION, re.MULTILINE))
#: Celery's code -> a task's body around the equivalent, and what its chain then does.
USES = {
    "`self.retry()` in a `try` with `except Exception`": (
        "try:\n    if not delivery.failures: raise RetryLater()\n{}\nexcept Exception: pass",
        ["main", "main", "next"],
    ),
    "`self.retry(max_retries=3)`": ("{}", [*["main"] * 4, "callback"]),
    "`except MaxRetriesExceededError`": ("{}\nnote('exceeded')", [*["main"] * 5, "exceeded", "next"]),
    '`self.retry(queue="slow")`': ("if delivery.queue == 'main':\n    {}\n    return", ["main", "next", "slow"]),
    "`raise Ignore()`": ("{}", ["main", "next"]),
    "`raise Ignore()`, to stop a chain": ("{}\nreturn", ["main", "callback"]),
}
MODULE = """
from raftq import Rejected, RetryLater, Worker, current_async_delivery, current_delivery

worker = Worker(backoff_seconds=0.01, retries=4, processes=1)

@worker.task
def note(event: str) -> None:
    with open("events", "a") as file:
        print(event, file=file)

@worker.task(queue=["main", "slow"], process={process})
{define} f(number: int) -> None:
    delivery = {current}()
    note(delivery.queue)
{body}

@worker.on_start
async def start() -> None:
    await f.using(then=[note.message("next"), note.using(when="failed").message("callback")]).aenqueue(7)
"""


def test_each_row_is_run():
    assert ROWS.keys() == USES.keys()


@pytest.mark.parametrize("place", ["thread", "loop", "process"])
@pytest.mark.parametrize("row", USES)
def test_an_equivalent_does_what_its_row_says(raftq_server, tmp_path, row, place):
    frame, expected = USES[row]
    code = ROWS[row]
    is_async = place == "loop"
    if is_async and re.search(r"\.(transact|cancel)\(", code):
        code = f"await {code.replace('.cancel(', '.acancel(')}"

    module = MODULE.format(
        process=place == "process",
        define="async def" if is_async else "def",
        current="current_async_delivery" if is_async else "current_delivery",
        body=indent(frame.format(code), "    "),
    )
    Path(tmp_path, "ported.py").write_text(module)
    subprocess.run([sys.executable, "-m", "raftq", "worker", "ported", "--until-empty"], cwd=tmp_path, check=True)

    assert sorted(Path(tmp_path, "events").read_text().split()) == sorted(expected)
    with Client() as client:
        assert len(list(client.find("main.dead"))) == ("max_retries" in row)
