"""`raftq batches` with a node."""

import asyncio
from contextlib import nullcontext
from unittest import mock

import pytest

from raftq import AsyncClient, NewMessage, NextMessage
from raftq.node.exit_codes import Exit
from tests.cli.conftest import Raftq


async def work(client: AsyncClient, count: int) -> None:
    messages = await client.lease("parts", max=count)
    results = [message.body for message in messages]
    await client.ack("parts", [message.receipt for message in messages], results=results)


@pytest.mark.sweep
async def test_a_batch_is_followed_with_a_bar_until_its_results_can_be_read(raftq: Raftq) -> None:
    assert "there are no batches" in (await raftq("batches", "list")).error
    async with AsyncClient(raftq.node.url) as client:
        batch = client.batch("import", then=NextMessage(queue="next", body=1))
        await batch.create()
        await client.enqueue("parts", [NewMessage(body=body, batch=batch) for body in ("a\n", None, {"b": 1})])
        assert (await raftq("batches", "close", "import")).out == "import is closed: 3 of 3 parts are left\n"
        refused = await raftq("batches", "results", "import")
        assert (refused.code, "raftq batches show import --wait 1h" in refused.error) == (Exit.REFUSED, True)
        await work(client, 2)
        positions, loop, looked = list[tuple[int, int]](), asyncio.get_running_loop(), asyncio.Event()

        def show(*position: int) -> None:
            positions.append(position)
            loop.call_soon_threadsafe(looked.set)

        with mock.patch("raftq.cli.messages.batches.progress_bar", return_value=nullcontext(show)):
            followed = asyncio.create_task(raftq("batches", "show", "import", "--wait", "1m"))
            await looked.wait()
            await work(client, 1)
            shown = await followed
    assert (positions[0], positions[-1]) == ((2, 3), (3, 3))
    assert ["state", "done"] in [line.split() for line in shown.out.splitlines()]
    assert (await raftq("batches", "show", "import", "--json")).json["acked"] == 3
    assert (await raftq("batches", "results", "import")).out == '"a\\n"\nnull\n{"b":1}\n'
    assert (await raftq("batches", "results", "import", "--json")).json == {"results": ["a\n", None, {"b": 1}]}
    head, row = (await raftq("batches", "list")).out.splitlines()
    assert (head.split()[:3], row.split()[:3]) == (["batch", "state", "parts"], ["import", "done", "3"])
    assert (await raftq("batches", "list", "--undone", "--json")).json == {"batches": []}


async def test_a_script_creates_a_batch_and_adds_parts(raftq: Raftq) -> None:
    unknown = await raftq("enqueue", "parts", "a", "b", "--batch", "import")
    assert unknown.error == "raftq: There is no batch import: create it with raftq batches create import.\n"
    create = ("batches", "create", "import", "--then", "next", '{"a": 1.50}', "--then", "next", "2", "--body-json")
    assert (await raftq(*create)).out == "import is open, with 0 parts\n"
    assert (await raftq("enqueue", "parts", "a", "b", "--batch", "import")).code == 0
    assert (await raftq(*create)).out == "import is open, with 2 parts\n"
    await raftq("batches", "close", "import")
    async with AsyncClient(raftq.node.url) as client:
        await work(client, 2)
    assert [message["body"] for message in (await raftq("lease", "next", "--max", "5", "--json")).json["messages"]] == [
        {"a": 1.5},
        2,
    ]


async def test_show_names_the_queue_message_and_worker_that_a_batch_waits_for(raftq: Raftq) -> None:
    async with AsyncClient(raftq.node.url) as client:
        async with client.batch("album") as batch:
            promised = NextMessage(queue="upload", body=1, batch=batch)
            await client.queue("resize").enqueue("huge.tif", batch=batch, then=promised)
        await client.lease("resize", lease_seconds=3600)
        [held] = (await client.peek("resize", state="leased")).messages
    *_, row, _, promise = (await raftq("batches", "show", "album")).out.splitlines()
    assert [*row.split()[:3], row.split()[-1]] == [held.id, "resize", "leased", held.worker]
    assert promise.endswith("not sent yet: 1")
    [part] = (await raftq("batches", "show", "album", "--json")).json["pending"]
    assert (part["queue"], part["id"], part["worker"]) == ("resize", held.id, held.worker)


@pytest.mark.sweep
async def test_a_cancelled_batch_is_shown_as_cancelled(raftq: Raftq) -> None:
    async with AsyncClient(raftq.node.url) as client:
        await client.batch("import").create()
        await client.enqueue("parts", [NewMessage(body=body, batch="import") for body in range(3)])
        await client.lease("parts", max=1)
    cancelled = await raftq("batches", "cancel", "import")
    assert cancelled.out == "import is cancelled: 2 of 3 parts were removed, and 1 has not ended yet\n"
    assert "closed (cancelled)" in (await raftq("batches", "show", "import")).out
    assert "closed (cancelled)" in (await raftq("batches", "list")).out
    await raftq("batches", "create", "empty", "--then", "next", "1")
    await raftq("batches", "close", "empty")
    assert (await raftq("batches", "cancel", "empty")).out == "empty was done already: nothing was cancelled\n"


async def test_a_batch_that_a_failure_has_cancelled_shows_that_part(raftq: Raftq) -> None:
    await raftq("batches", "create", "import", "--dead", "cancel")
    async with AsyncClient(raftq.node.url) as client:
        await client.enqueue("parts", [NewMessage(body=1, batch="import")])
        [message] = await client.lease("parts")
        await client.reject("parts", [message.receipt], reason="no \x1b[2Jheader")

    shown = (await raftq("batches", "show", "import")).out
    lines = [" ".join(line.split()) for line in shown.splitlines()]
    assert {"state done (cancelled by a failed part)", f"failed part {message.id} in parts"} <= set(lines)
    assert ("reason rejected: no " in lines[3], "\x1b" in shown) == (True, False)

    assert (await raftq("batches", "show", "import", "--json")).json["failed_part"]["id"] == message.id
    for words in ["list"], ["close", "import"], ["create", "import", "--dead", "cancel"]:
        assert "done (cancelled by a failed part)" in (await raftq("batches", *words)).out
