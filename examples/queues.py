"""Defines the queues of the examples: one for each outcome of the work, and the dead-letter queue."""

from typing import Any

from raftq import AsyncClient

DEAD = "dead"
QUEUES: dict[str, dict[str, Any]] = {
    "succeed": {},
    "reject": {"dead_letter_queue": DEAD},
    # Retried after 0.4, 0.8 and 1.6 seconds, and dead-lettered after the fourth failure.
    "retry": {
        "dead_letter_queue": DEAD,
        "max_failures": 4,
        "backoff": {"initial_seconds": 0.4, "factor": 2, "max_seconds": 60},
    },
    DEAD: {},
}


async def define(client: AsyncClient) -> None:
    """Create the queues, or restore their settings. Their messages stay."""
    for queue, settings in QUEUES.items():
        await client.define_queue(queue, settings)
