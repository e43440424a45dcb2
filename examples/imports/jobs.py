"""The worker: embeds the chunks of documents, and stores the vectors of each complete document."""

from __future__ import annotations

import asyncio
import json
import os
from collections import defaultdict
from pathlib import Path

from examples.imports import embeddings
from raftq import Delivery, PauseQueue, Worker

CHUNKS, DOCUMENTS, DEAD = "import.chunks", "import.documents", "import.dead"
#: The most chunks in one call of the API.
CALL_SIZE = 25

worker = Worker()


@worker.bulk_handler(CHUNKS, size=CALL_SIZE, concurrency=4, retries=3, dead_letter_queue=DEAD)
async def embed(chunks: list[str], deliveries: list[Delivery]) -> list[list[float] | PauseQueue]:
    """Make one call of the API for each customer in the list. After a 429, only that customer waits."""
    positions_by_customer = defaultdict[str, list[int]](list)
    for position, delivery in enumerate(deliveries):
        positions_by_customer[delivery.group or ""].append(position)
    results: dict[int, list[float] | PauseQueue] = {}
    for customer, positions in positions_by_customer.items():
        try:
            vectors = await embeddings.create(customer, [chunks[position] for position in positions])
            results.update(zip(positions, vectors, strict=True))
        except embeddings.TooManyRequests as error:
            results.update(dict.fromkeys(positions, PauseQueue(error.retry_after, group=True)))
    return [results[position] for position in range(len(chunks))]


@worker.handler(DOCUMENTS, retries=3, dead_letter_queue=DEAD)
async def store(name: str, delivery: Delivery) -> None:
    """Write the vectors in the order of their chunks. A repeated delivery writes the same file again."""
    vectors = await delivery.results()
    folder = Path(os.environ.get("VECTORS", "."))
    await asyncio.to_thread((folder / f"{name}.json").write_text, json.dumps(vectors))
