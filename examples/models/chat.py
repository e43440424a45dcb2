"""A chat behind FastAPI, whose text appears while an LLM writes it, and which the caller can cancel.

    raftq worker examples.models.chat
    uvicorn examples.models.chat:app --port 8080 --timeout-graceful-shutdown 5

The example has no login: a real service must check that a chat belongs to the user who asks for it.
"""

import asyncio
import json
import os
from collections.abc import AsyncIterator
from typing import Annotated

from fastapi import Body, FastAPI, HTTPException
from fastapi.responses import StreamingResponse
from openai import AsyncOpenAI

from raftq import NotFound, Worker, current_async_delivery

worker = Worker()
app = FastAPI()


@worker.lifespan
async def llm() -> AsyncIterator[AsyncOpenAI]:
    async with AsyncOpenAI(max_retries=0, timeout=60) as client:  # raftq retries
        yield client


async def generate(prompt: str, pieces: list[str]) -> None:
    stream = await llm.value.chat.completions.create(
        model=os.environ.get("MODEL", "gpt-4o-mini"),
        messages=[{"role": "user", "content": prompt}],
        max_completion_tokens=4000,  # a result can take 64 KiB
        stream=True,
    )
    async with stream:
        async for chunk in stream:
            pieces.extend(choice.delta.content or "" for choice in chunk.choices)
            if any(choice.finish_reason for choice in chunk.choices):
                return
    raise ConnectionError("the provider's stream has ended before the answer")


@worker.task(queue="chats", concurrency=50, prefetch=0, retries=2, lease_seconds=10, result_seconds=600)
async def answer(prompt: str) -> str:
    delivery = current_async_delivery()
    assert delivery
    pieces: list[str] = []
    generating = asyncio.create_task(generate(prompt, pieces))
    try:
        while not generating.done():
            text = "".join(pieces)
            await delivery.report({"attempt": delivery.deliveries, "length": len(text), "tail": text[-2000:]})
            await asyncio.wait([generating], timeout=0.1)
        await generating  # raises the provider's error
    finally:
        generating.cancel()  # closes the stream, if the chat was cancelled
    return "".join(pieces)


async def follow(chat_id: str) -> AsyncIterator[str]:
    attempt = 0
    text = ""
    async for job in answer.job(chat_id).watch(poll_seconds=0.05):
        if job.state == "acked":
            text = job.result
        elif progress := job.progress:
            if progress["attempt"] != attempt:  # a retry writes another answer
                attempt = progress["attempt"]
                text = ""
            start = progress["length"] - len(progress["tail"])
            text = text[:start].ljust(start) + progress["tail"]  # spaces stand for what a late reader has missed
        yield f"data: {json.dumps({'state': job.state, 'text': text})}\n\n"


@app.post("/chats")
async def start(prompt: Annotated[str, Body(embed=True)]) -> str:
    return (await answer.aenqueue(prompt)).id


@app.get("/chats/{chat_id}/events")
async def events(chat_id: str) -> StreamingResponse:
    try:
        await answer.job(chat_id).astatus()  # a stream that has begun cannot become a 404
    except NotFound as error:
        raise HTTPException(404) from error
    return StreamingResponse(follow(chat_id), media_type="text/event-stream")


@app.post("/chats/{chat_id}/cancel", status_code=202)
async def cancel(chat_id: str) -> None:
    try:
        await answer.job(chat_id).acancel()
    except ValueError as error:  # the text is no id
        raise HTTPException(404) from error
