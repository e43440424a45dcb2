"""The transactional outbox: jobs that commit together with the rows of a database.

    async with Session.begin() as session:
        session.add(order)
        await session.flush()  # the database generates the id
        await outbox.enqueue(session, charge, Charge(order.id))

`enqueue` stores a message in the table `raftq_outbox_messages`, as a row of the transaction. After the commit, a relay
sends it: `relay`, or one of the commands `raftq worker --outbox URL` and `raftq outbox relay`.

To read the code, start with `insert_message.py` for the writing side and `relay_thread.py` for the sending side.
"""

from raftq.outbox.insert_message import enqueue
from raftq.outbox.schema import add_table, statements
from raftq.outbox.worker_relay import relay

__all__ = ["add_table", "enqueue", "relay", "statements"]
