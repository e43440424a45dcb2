"""An agent that saves each paid call as a checkpoint, so that a retry repeats none of them.

raftq worker examples.models.agent
python -c "from examples.models.agent import research; print(research.enqueue('Why is the sky blue?').result())"
"""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

from openai import OpenAI, RateLimitError

from raftq import PauseQueue, Rejected, SyncDelivery, Worker, checkpoint, current_delivery

STORE = Path("agent-values")  # in production, a bucket that all programs can reach
QUERY = {"type": "object", "properties": {"query": {"type": "string"}}}
TOOLS: list[Any] = [{"type": "function", "function": {"name": "search", "parameters": QUERY}}]


class StoredElsewhere:
    def encode(self, data: bytes) -> bytes:
        if len(data) < 10_000:
            return b"=" + data
        key = uuid4().bytes
        STORE.mkdir(exist_ok=True)
        (STORE / key.hex()).write_bytes(data)
        return b"@" + key

    def decode(self, data: bytes) -> bytes:
        return data[1:] if data[:1] == b"=" else (STORE / data[1:].hex()).read_bytes()


worker = Worker(codec=StoredElsewhere())


@worker.lifespan
def llm() -> Iterator[OpenAI]:
    with OpenAI(max_retries=0, timeout=120) as client:  # raftq retries
        yield client


def count_refusal(delivery: SyncDelivery, call: int) -> int:
    """Return how often the provider has refused this call, in all attempts of the job."""
    refused_call, refusals = delivery.progress or (call, 0)
    count: int = refusals + 1 if refused_call == call else 1
    delivery.report([call, count])
    return count


def ask(messages: list[Any]) -> dict[str, Any]:
    model = os.environ.get("MODEL", "gpt-4o-mini")
    try:
        completion = llm.value.chat.completions.create(model=model, messages=messages, tools=TOOLS)
    except RateLimitError as error:
        retry_after = error.response.headers.get("Retry-After")
        delivery = current_delivery()
        if retry_after and delivery and count_refusal(delivery, call=len(messages)) <= 5:
            raise PauseQueue(retry_after) from error
        raise  # this request may never pass, so only its own job waits
    return completion.choices[0].message.to_dict()


def search(arguments: str) -> str:
    return f"Nothing was found for {arguments}."  # call your search engine here


@worker.task(queue="agents", result_seconds=3600)
def research(goal: str) -> str:
    messages: list[Any] = [{"role": "user", "content": goal}]
    for step in range(50):
        reply = checkpoint(f"ask-{step}", ask, messages)
        if not reply.get("tool_calls"):
            return reply.get("content") or ""

        messages.append(reply)
        for number, call in enumerate(reply["tool_calls"]):
            found = checkpoint(f"search-{step}-{number}", search, call["function"]["arguments"])
            messages.append({"role": "tool", "tool_call_id": call["id"], "content": found})
    raise Rejected("the agent has found no answer in 50 steps")
