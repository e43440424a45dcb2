"""A transport that makes raftq the broker of Celery. `raftq.kombu_plugin` registers `raftq://` and `raftqs://`.

Start with `transport.py` and `channel.py`, which kombu calls in Celery's threads. They implement kombu's public
interface, and use none of its private names. The coroutines of the other modules run in the client's background thread,
so leases are extended while Celery is busy. `patches.py` lists what the transport changes in Celery's worker.

A producer imports this package during its first `delay()`, so the modules that only consumers need are imported later.
"""

from typing import TYPE_CHECKING

import raftq.kombu_plugin  # noqa: F401 - a frozen program or a copy of the sources has no entry points

if TYPE_CHECKING:
    from celery import Celery

__all__ = ["declare"]


def declare(app: Celery, *queues: str) -> None:
    """Create what the application needs in the cluster, so that its processes need no token with the scope `admin`.

    Args:
        app: The application. Its default queue, its `task_queues`, and its control and event queues are created.
        queues: The names of further queues, such as those that only `task_routes` mentions.
    """
    with app.connection_for_write() as connection:
        channel = connection.default_channel
        mailbox = app.control.mailbox
        known = app.amqp.queues
        internal = mailbox.get_queue("declare"), mailbox.reply_queue, app.events.Receiver(channel).queue
        for queue in (*known.values(), *(known[name] for name in queues), *internal):
            queue(channel).declare()
