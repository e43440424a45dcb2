"""A command must equal what the other nodes decode, until it was applied."""

from pathlib import Path

import pytest

from raftq.chaos.simulation.checkers import command_encoding
from raftq.queues import commands
from raftq.queues.commands import Enqueue, EnqueuePart
from tests.queues.conftest import blob
from tests.replication.replicas import QUEUE, enqueue, replicas

pytestmark = pytest.mark.sweep


@pytest.mark.parametrize(
    "command",
    [
        Enqueue(QUEUE, (EnqueuePart(0, None, blob(b"1")),)),
        Enqueue(QUEUE, [EnqueuePart(0, None, bytearray(blob(b"1")))]),
    ],
    ids=["a tuple for a list", "a bytearray for bytes"],
)
def test_a_command_of_other_types_than_its_decoded_form_is_found(command):
    data = commands.encode(command)
    with pytest.raises(AssertionError, match="other nodes decode"):
        command_encoding.check(command, data, commands.decode(data))


def test_a_command_that_was_changed_after_it_was_proposed_is_found():
    command = enqueue(b"1")
    data = commands.encode(command)
    command_encoding.check(command, data, commands.decode(data))
    command.parts.clear()
    with pytest.raises(AssertionError, match="changed after it was proposed"):
        command_encoding.check(command, data, commands.decode(data))


async def test_a_state_machine_that_changes_a_command_ends_the_node(tmp_path: Path):
    async with replicas(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        machine, apply = leader._applier.machine, leader._applier.machine.apply

        def change(place, command, *, asked):
            reply = apply(place, command, asked=asked)
            if isinstance(command, Enqueue):
                command.parts.clear()
            return reply

        machine.apply = change
        await leader.propose(enqueue(b"1"))
        assert "changed while it was applied" in str(cluster.fatal.pop("n1"))
