"""The web server: starts an import, streams its progress with server-sent events, and cancels it."""

import asyncio
import json
import textwrap
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated

from fastapi import Depends, FastAPI, HTTPException, Query, Request
from fastapi.concurrency import run_in_threadpool
from fastapi.responses import FileResponse, JSONResponse, StreamingResponse

from examples.imports.jobs import embed, store
from raftq import AsyncClient, Batch, BatchState, NotFound, OutcomeUnknown, Unavailable

CHUNK_CHARACTERS = 200
DOCUMENT_BYTES_MAX = 2_000_000
WATCHED_MAX = 50


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with AsyncClient() as app.state.raftq:
        yield


app = FastAPI(lifespan=lifespan)


@app.exception_handler(NotFound)
async def on_unknown_import(_request: Request, _error: Exception) -> JSONResponse:
    return JSONResponse({"detail": "there is no such import"}, 404)


@app.exception_handler(Unavailable)
@app.exception_handler(OutcomeUnknown)
async def on_outage(_request: Request, _error: Exception) -> JSONResponse:
    return JSONResponse({"detail": "the queue does not respond: try again"}, 503)


async def find_import(import_id: uuid.UUID, request: Request) -> Batch:
    client: AsyncClient = request.app.state.raftq
    return client.batch(f"import-{import_id}")


Import = Annotated[Batch, Depends(find_import)]


def progress(batch: BatchState) -> dict[str, str | int]:
    if batch.is_cancelled:
        state = "cancelled" if batch.has_ended else "cancelling"
    elif batch.has_ended:
        state = "done" if batch.state == "done" and batch.acked == batch.parts else "failed"
    else:
        state = "running"
    return {"state": state, "chunks": batch.parts, "embedded": batch.acked}


async def read_chunks(request: Request) -> list[str]:
    document = bytearray()
    async for data in request.stream():
        document += data
        if len(document) > DOCUMENT_BYTES_MAX:
            raise HTTPException(413, f"a document has at most {DOCUMENT_BYTES_MAX:,} bytes")
    chunks = await run_in_threadpool(textwrap.wrap, document.decode(errors="replace"), CHUNK_CHARACTERS)
    if not chunks:
        raise HTTPException(422, "the document is empty")
    return chunks


@app.get("/")
async def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("page.html"))


@app.post("/imports", status_code=202)
async def start_import(
    customer: Annotated[str, Query(pattern="^[a-z0-9-]{1,40}$")], request: Request
) -> dict[str, str]:
    chunks = await read_chunks(request)
    import_id = uuid.uuid4()
    client: AsyncClient = request.app.state.raftq
    name = f"import-{import_id}"
    # A batch's follow-up message is sent after any outcome, unless `when` says otherwise.
    async with client.batch(name, then=store.using(when="succeeded").message(name), dead="count") as batch:
        await embed.aenqueue_many(chunks, group=customer, batch=batch, atomic=False)
    return {"id": str(import_id)}


async def watch_all(batches: dict[uuid.UUID, Batch]) -> AsyncIterator[str]:
    """Yield a server-sent event for each change of an import, until all have ended."""
    watches = {import_id: batch.watch() for import_id, batch in batches.items()}
    reads = {asyncio.ensure_future(anext(watch, None)): import_id for import_id, watch in watches.items()}
    try:
        while reads:
            done, _ = await asyncio.wait(reads, return_when=asyncio.FIRST_COMPLETED)
            for read in done:
                import_id = reads.pop(read)
                if (state := read.result()) is not None:
                    yield f"event: {import_id}\ndata: {json.dumps(progress(state))}\n\n"
                    reads[asyncio.ensure_future(anext(watches[import_id], None))] = import_id
    finally:
        for read in reads:
            read.cancel()


@app.get("/imports/events")
async def import_events(
    ids: Annotated[list[uuid.UUID], Query(alias="id", max_length=WATCHED_MAX)], request: Request
) -> StreamingResponse:
    """One stream serves all imports of a page, because a browser opens at most six HTTP/1.1 connections to a host."""
    batches = {import_id: await find_import(import_id, request) for import_id in ids}
    for batch in batches.values():
        await batch.wait(0)  # raises NotFound while the response can still have the status 404
    return StreamingResponse(watch_all(batches), media_type="text/event-stream", headers={"Cache-Control": "no-store"})


@app.post("/imports/{import_id}/cancel")
async def cancel_import(batch: Import) -> dict[str, str | int]:
    return progress(await batch.cancel())
