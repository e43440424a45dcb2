"""Lets the fake node apply commands as a real node does, so that the observers of the state machine see them."""

from typing import Any

from raftq.queues.replicated_machine import QueueMachine
from raftq.replication.replica import Committed
from raftq.replication.state_machine import DetailedReply, Meta
from tests.api.conftest import Client


def restart(client: Client) -> None:
    """Give the node a new `QueueMachine` over its tables, and apply commands through it as a real node does."""
    replica = client.replica
    machine = replica.machine = QueueMachine(replica.machine._state.txn)

    def apply(command: Any) -> Committed:
        replica.index += 1
        meta = Meta(replica.index, 0, 1, replica.clock_ms, replica.clock_ms)
        reply, details = machine.apply(meta, command, asked=True), None
        machine.end_entry(meta)
        if isinstance(reply, DetailedReply):
            reply, details = reply.reply, reply.details
        return Committed(replica.index, 0, reply, details, replica.clock_ms, 0)

    replica.apply = apply  # type: ignore[method-assign]
