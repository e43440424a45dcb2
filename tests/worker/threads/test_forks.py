"""A process that a handler forks does not disturb the worker or its other jobs."""

import os
from pathlib import Path

import pytest

from raftq.client.client import AsyncClient
from tests.client.fake_nodes import Node
from tests.worker.helpers import ended
from tests.worker.processes.pool_helpers import reasons

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not hasattr(os, "fork"), reason="this system does not fork")]


@pytest.mark.parametrize(("keyword", "process"), [("def", True), ("def", False), ("async def", False)])
async def test_a_forked_process_exits_when_it_leaves_the_handler(
    client: AsyncClient, node: Node, tmp_path: Path, keyword: str, process: bool
) -> None:
    program = f"""
import os, sys
from raftq import Rejected

@worker.handler("forks", process={process}, retries=0, dead_letter_queue="dead")
{keyword} forks(code: int | str | None) -> None:
    if child := os.fork():
        raise Rejected(str(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])))
    signal.alarm(30)  # ends the child if it hangs
    sys.stdout.write(f"{{code}}\\n")
    if code == "returns":
        return
    if code == "raises":
        raise ValueError
    sys.exit(code)

if __name__ == "__main__":
    asyncio.run(worker.run(until_empty=True, queues=["forks"]))
"""
    exit_codes = {7: 7, None: 0, "a text": 1, "returns": 0, "raises": 1}
    for body in exit_codes:
        await client.queue("forks").enqueue(body)
    code, output = await ended(tmp_path, node, program)
    assert (code, sorted(output.splitlines())) == (0, sorted(map(str, exit_codes)))
    assert await reasons(client) == {body: f"rejected: {code}" for body, code in exit_codes.items()}


async def test_forks_of_a_handler_process_can_log_large_records_at_the_same_time(
    client: AsyncClient, node: Node, tmp_path: Path
) -> None:
    program = """
import logging

def log(letter: str) -> None:
    for _ in range(5):
        logging.getLogger("app").warning(letter * 500_000)

@worker.handler("forks", process=True, retries=0, dead_letter_queue="dead")
def forks(letters: str) -> None:
    children = [fork.Process(target=log, args=(letter,)) for letter in letters]
    for child in children:
        child.start()
    for child in children:
        child.join()

if __name__ == "__main__":
    logging.getLogger("app").addFilter(lambda record: print(*set(record.msg), len(record.msg)))
    asyncio.run(worker.run(until_empty=True, queues=["forks"]))
"""
    await client.queue("forks").enqueue("abc")
    code, output = await ended(tmp_path, node, program)
    assert (code, sorted(output.splitlines())) == (0, [f"{letter} 500000" for letter in "abc" for _ in range(5)])
