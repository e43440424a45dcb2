"""A transport that makes raftq the broker of Celery. Importing this package registers `raftq://` and `raftqs://`.

Start with `transport.py` and `channel.py`, which kombu calls in Celery's threads. They implement kombu's public
interface, and use none of its private names. The coroutines of the other modules run in the client's background thread,
so leases are extended while Celery is busy.
"""

from __future__ import annotations

from celery import Celery
from celery.worker.consumer.mingle import Mingle
from kombu.transport import TRANSPORT_ALIASES

from raftq.celery import unsent_tasks

__all__ = ["declare"]

# kombu has no entry points for transports.
TRANSPORT_ALIASES["raftq"] = TRANSPORT_ALIASES["raftqs"] = "raftq.celery.transport:Transport"
# A new worker asks the others which tasks are revoked. Gossip stays off: each worker would read every heartbeat.
Mingle.compatible_transports.add("raftq")
unsent_tasks.install()


def declare(app: Celery, *queues: str) -> None:
    """Create what the application needs in the cluster, so that its processes need no token with the scope `admin`.

    Args:
        app: The application. Its default queue, its `task_queues`, and its control and event queues are created.
        queues: The names of further queues, such as those that only `task_routes` mentions.
    """
    with app.connection_for_write() as connection:
        channel, mailbox, known = connection.default_channel, app.control.mailbox, app.amqp.queues
        internal = mailbox.get_queue("declare"), mailbox.reply_queue, app.events.Receiver(channel).queue
        for queue in (*known.values(), *(known[name] for name in queues), *internal):
            queue(channel).declare()
