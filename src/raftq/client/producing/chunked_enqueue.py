"""Enqueues any number of messages in several requests, for `enqueue_many(atomic=False)`."""

from collections.abc import Awaitable, Callable, Sequence

from raftq.client.connection.request_ids import RequestId
from raftq.client.encoding.body_encoding import encode
from raftq.client.errors import Busy, is_content_error
from raftq.client.models import Enqueued, EnqueuedMessage, NewMessage
from raftq.client.producing.producer import Batching
from raftq.client.validation import check_list


async def enqueue_in_chunks(
    send: Callable[..., Awaitable[Enqueued]], messages: Sequence[NewMessage], request_id: RequestId, limits: Batching
) -> Enqueued:
    """Send one request at a time, which preserves the order. The result has the log index of the last request.

    A node may have lower limits than `limits`, so a request that it refuses for its size or content is halved.

    A request that does not fit into the queue is halved too, since it may exceed the queue's whole capacity. With the
    program's own request id, it waits instead: a repeated call must split the messages at the same positions.
    """
    check_list("messages", messages, "[NewMessage(body=...)]")
    sizes = [len(encode(message)) for message in messages]  # a body that cannot be sent raises before any request
    enqueued: list[EnqueuedMessage] = []
    count = count_max = limits.messages_max
    index = 0
    has_own_id = isinstance(request_id, str)
    while (start := len(enqueued)) < len(messages):
        end = start + 1
        size = sizes[start]
        while end < min(len(messages), start + count) and (size := size + sizes[end]) <= limits.bytes_max:
            end += 1
        # The program's own request id must give each request the same id when the call is repeated.
        chunk_id = f"{request_id}-{start}-{end}" if has_own_id else request_id
        is_divisible = end - start > 1
        waits_if_full = has_own_id or not is_divisible
        try:
            response = await send(messages[start:end], request_id=chunk_id, waits_if_full=waits_if_full)
        except Exception as error:
            if is_content_error(error) and is_divisible:
                count = count_max = (end - start) // 2
                continue
            if isinstance(error, Busy) and error.is_queue_full and not waits_if_full:
                count = (end - start) // 2
                continue
            vars(error)["enqueued"] = enqueued
            error.add_note(f"The first {start:,} of {len(messages):,} messages were enqueued by earlier requests.")
            raise
        enqueued += response.messages
        count = min(2 * count, count_max)
        index = response.index
    return Enqueued(messages=enqueued, index=index)
