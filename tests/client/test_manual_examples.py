"""Every program of docs/client.md runs as it stands there, except for the address of the node."""

from __future__ import annotations

import asyncio
import re
import sys
from pathlib import Path

from raftq.client.sync import Client
from raftq.queues.commands import DefineQueueWithOptions
from raftq.replication.commands import SetVersion
from tests.client.fake_nodes import Node, without_delays

PAGE = (Path(__file__).parents[2] / "docs" / "client.md").read_text(encoding="utf-8")
#: Heading -> its program.
PROGRAMS = {
    section.partition("\n")[0]: program
    for section in f"Start\n{PAGE}".split("\n## ")
    for program in re.findall(r"^```python\n(.*?)^```", section, re.MULTILINE | re.DOTALL)
}


def test_each_program_of_the_page_is_run_here() -> None:
    run_here = set(re.findall(r'PROGRAMS\["(.*?)"\]', Path(__file__).read_text(encoding="utf-8")))
    assert run_here == set(PROGRAMS)
    assert len(PROGRAMS) == PAGE.count("```python")


async def started(node: Node, snippet: str) -> asyncio.subprocess.Process:
    text = re.sub(r"http://127\.0\.0\.1:77\d\d", node.url, snippet)
    assert node.url in text
    pipe = asyncio.subprocess.PIPE
    return await asyncio.create_subprocess_exec(sys.executable, "-P", "-c", text, stdout=pipe, stderr=pipe)


async def printed(process: asyncio.subprocess.Process) -> list[str]:
    out, error = await process.communicate()
    assert (process.returncode, without_delays(error.decode())) == (0, "")
    return out.decode().splitlines()


async def run(node: Node, snippet: str) -> list[str]:
    return await printed(await started(node, snippet))


async def test_the_first_program(node: Node) -> None:
    assert sorted(await run(node, PROGRAMS["Start"])) == sorted(f"done with {number}" for number in range(20))


async def test_settings(node: Node) -> None:
    assert await run(node, PROGRAMS["Settings"]) == ["5", "1"]


async def test_a_request_id_of_ones_own(node: Node) -> None:
    assert await run(node, PROGRAMS["Retries"]) == ["2"]


async def test_results(node: Node) -> None:
    node.replica.apply(SetVersion(DefineQueueWithOptions.since))
    assert await run(node, PROGRAMS["Results"]) == ["https://example.org/ada.csv"]


async def test_all_operations_are_listed() -> None:
    named = set(re.findall(r"`(\w+)`", PAGE.partition("## All operations")[2]))
    operations = {name for name in vars(Client) if not name.startswith("_")}
    assert operations <= named
