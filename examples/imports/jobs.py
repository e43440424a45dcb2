"""The worker: embeds the chunks of documents, and stores the vectors of each complete document."""

import json
import os
from collections import defaultdict
from pathlib import Path

from examples.imports import embeddings
from raftq import BulkResult, Delivery, PauseQueue, Worker, current_delivery

CHUNKS = "import.chunks"
DOCUMENTS = "import.documents"
DEAD = "import.dead"
#: The most chunks in one call of the API.
CALL_SIZE = 25

worker = Worker()


# `fair` lets the customers take turns, and the limit per group allows pausing one customer.
@worker.bulk_handler(
    CHUNKS, size=CALL_SIZE, concurrency=4, fair=True, max_leased_per_group=CALL_SIZE, retries=3, dead_letter_queue=DEAD
)
async def embed(chunks: list[str], deliveries: list[Delivery]) -> BulkResult[list[float]]:
    """Make one call of the API for each customer in the list. After a 429, only that customer waits."""
    by_customer = defaultdict[str, dict[Delivery, str]](dict)
    for delivery, chunk in zip(deliveries, chunks, strict=True):
        by_customer[delivery.group or ""][delivery] = chunk
    result = BulkResult[list[float]]()
    for customer, texts in by_customer.items():
        try:
            vectors = await embeddings.create(customer, list(texts.values()))
        except embeddings.TooManyRequests as error:
            for delivery in texts:
                result.fail(delivery, PauseQueue(error.retry_after, group=True))
        else:
            for delivery, vector in zip(texts, vectors, strict=True):
                result.succeed(delivery, vector)
    return result


@worker.task(queue=DOCUMENTS, retries=3, dead_letter_queue=DEAD)
def store(name: str) -> None:
    """Write the vectors in the order of their chunks. A repeated job writes the same file again."""
    delivery = current_delivery()
    assert delivery

    folder = Path(os.environ.get("VECTORS", "."))
    (folder / f"{name}.json").write_text(json.dumps(delivery.results()))
