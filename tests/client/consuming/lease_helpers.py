"""A lease without a client, and the tables of transitions in the docstrings of its classes."""

import asyncio
from unittest.mock import AsyncMock, Mock

from raftq.client.consuming.lease import Lease, WorkSpec
from raftq.client.models import LeasedMessage

WORK = WorkSpec("work")


def new_lease():
    keeper = Mock(loop=asyncio.get_running_loop(), settle=AsyncMock(return_value="done"), transact=AsyncMock())
    message = LeasedMessage(id="1-0-1", receipt="r", fence=1, priority=0, body=1, deliveries=1)
    return Lease(message, keeper, "jobs", 30.0, 0.0)


def table_of(owner, title):
    """Return (row, column) -> cell, for the table in the docstring whose first column has this title."""
    [table] = [block for block in owner.__doc__.split("\n\n") if block.startswith(f"| {title}")]
    head, _rule, *rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines())
    return {(row[0], column): cell for row in rows for column, cell in zip(head[1:], row[1:], strict=True)}
