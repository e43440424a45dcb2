"""Every program of docs/client.md runs as it is, except for the address of the node, and prints what is shown."""

from __future__ import annotations

import asyncio
import sys

import pytest

from raftq.queues.commands import VERSION_MAX
from raftq.replication.commands import SetVersion
from tests.client.fake_nodes import Node, without_delays
from tests.docs.programs import Program, programs_of


@pytest.mark.long
@pytest.mark.parametrize("program", programs_of("docs/client.md"), ids=lambda program: program.heading)
async def test_a_program_prints_what_is_shown(program: Program, node: Node) -> None:
    node.replica.apply(SetVersion(VERSION_MAX))
    text, pipe = program.for_node(node.url), asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(sys.executable, "-P", "-c", text, stdout=pipe, stderr=pipe)
    output, errors = await process.communicate()
    assert (process.returncode, without_delays(errors.decode()), output.decode()) == (0, "", program.output)
