"""The outbox: jobs that commit with the rows of a database.

    async with Session.begin() as session:
        session.add(order)
        await session.flush()  # the database makes the id
        await outbox.enqueue(session, charge, Charge(order.id))

`enqueue` stores a message in the table `raftq_outbox_messages`, as a row of the transaction. If that commits, `relay`
sends it, or one of the commands `raftq worker --outbox URL` and `raftq outbox relay`.
"""

from __future__ import annotations

from raftq.outbox.insert_message import enqueue
from raftq.outbox.schema import add_table, statements
from raftq.outbox.worker_relay import relay

__all__ = ["add_table", "enqueue", "relay", "statements"]
