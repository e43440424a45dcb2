"""Each example that handles a failure meets that failure. Those of guides that fail by themselves are in test_guide."""

import asyncio
import socket
import sys
from collections import Counter
from functools import partial
from types import ModuleType

import pytest
from aiohttp import web

import raftq
from tests.client.fake_nodes import FaultyTransport, client_of, running
from tests.docs.blocks import ROOT, of


@pytest.fixture
def run_example(monkeypatch):
    def run(page, part, **names):
        [text] = [block.text for block in of(ROOT / "docs" / page) if block.language == "python" and part in block.text]
        monkeypatch.setitem(sys.modules, "example", module := ModuleType("example"))
        vars(module).update({name: getattr(raftq, name) for name in raftq.__all__}, **names)
        exec(text, vars(module))  # noqa: S102 - the manual's own code
        return module

    return run


def faulty_client(node, fault):
    """Return a factory of clients that make one attempt for each request."""
    patience = raftq.Patience(timeout_seconds=0, attempt_seconds=120)
    return partial(raftq.Client, node.url, transport=FaultyTransport(fault), patience=patience)


@pytest.mark.sweep
async def test_repeating_a_long_list_after_a_lost_response_stores_each_message_once(run_example):
    faults = iter([None, "lost"])

    def send(node):
        with faulty_client(
            node, lambda exchange: next(faults, None) if exchange.method == "POST" else None
        )() as client:
            with pytest.raises(raftq.OutcomeUnknown):
                run_example("writing-jobs/client.md", "atomic=False", surveys=client.queue("surveys"))
            run_example("writing-jobs/client.md", "atomic=False", surveys=client.queue("surveys"))

    async with running() as node:
        await asyncio.to_thread(send, node)
        assert node.replica.stale().message_count("default/surveys") == 5000


@pytest.mark.parametrize(("fault", "printed"), [("refused", "not stored"), ("lost", "perhaps stored")])
async def test_a_failed_enqueue_says_whether_it_may_be_stored(run_example, monkeypatch, capsys, fault, printed):
    async with running() as node:
        for factory in [faulty_client(node, lambda _: fault), faulty_client(node, lambda _: None)]:
            monkeypatch.setattr(raftq, "Client", factory)
            await asyncio.to_thread(run_example, "writing-jobs/client.md", "except NotApplied")
        assert capsys.readouterr().out.startswith(printed)
        assert node.replica.stale().message_count("default/complaints") == 1


@pytest.mark.sweep
@pytest.mark.parametrize("failure", ["refused", "500", "429"])
async def test_a_url_that_fails_repeats_no_other_callback(run_example, failure):
    posts = Counter()

    async def receive(request):
        posts[request.path] += 1
        fails = request.path == "/bad" and posts[request.path] == 1
        return web.Response(status=int(failure) if fails else 200, headers={"Retry-After": "1"})

    await (runner := web.ServerRunner(web.Server(receive))).setup()
    with socket.create_server(("127.0.0.1", 0)) as up, socket.socket() as down:
        down.bind(("127.0.0.1", 0))
        await web.SockSite(runner, up).start()
        urls = [f"http://127.0.0.1:{up.getsockname()[1]}/{number}" for number in range(8)]
        urls.insert(4, f"http://127.0.0.1:{(down if failure == 'refused' else up).getsockname()[1]}/bad")
        async with running() as node, client_of(node) as client:
            worker = raftq.Worker(client, retries=0, dead_letter_queue="dead")
            await run_example("writing-jobs/handlers.md", "def call_back", worker=worker).call_back.aenqueue_many(urls)
            working = asyncio.create_task(worker.run(until_empty=True))
            while not (await asyncio.wait([working], timeout=0.01))[0]:
                if not node.replica.stale().queue("default/callbacks").leased:
                    node.replica.later(1)
            await working
        await runner.cleanup()
    assert [posts[f"/{number}"] for number in range(8)] == [1] * 8


@pytest.mark.sweep
@pytest.mark.parametrize(("headers", "requests"), [({}, range(1, 2)), ({"Retry-After": "1"}, range(2, 7))])
async def test_a_request_that_can_never_pass_does_not_block_its_queue(run_example, headers, requests):
    gets = Counter()

    async def receive(request):
        gets[request.path] += 1
        return web.Response(status=429 if request.path == "/huge" else 200, headers=headers)

    await (runner := web.ServerRunner(web.Server(receive))).setup()
    with socket.create_server(("127.0.0.1", 0)) as server:
        await web.SockSite(runner, server).start()
        async with running() as node, client_of(node) as client:
            worker = raftq.Worker(client, retries=0, concurrency=1)
            download = run_example("writing-jobs/outages.md", "def download", worker=worker).download
            for path in "huge", "small":
                await download.aenqueue(f"http://127.0.0.1:{server.getsockname()[1]}/{path}")

            working = asyncio.create_task(worker.run(until_empty=True))
            while not (await asyncio.wait([working], timeout=0.01))[0]:
                if not node.replica.stale().queue("default/originals").leased:
                    node.replica.later(1)
            await working
            assert node.replica.stale().message_count("default/originals.dead") == 1
        await runner.cleanup()
    assert gets["/huge"] in requests  # a delivery that meets the pause is released without a request
    assert gets["/small"] == 1


@pytest.mark.sweep
async def test_the_web_app_copes_with_unknown_and_finished_jobs(run_example, monkeypatch):
    async with running() as node, client_of(node) as client:
        monkeypatch.setattr(raftq, "AsyncClient", lambda: client)
        app = run_example("writing-jobs/results.md", "except NotFound")
        finished = await app.start(1)
        await app.worker.run(until_empty=True)
        with pytest.raises(app.HTTPException) as raised:
            await app.events("1-0-99")
        assert raised.value.status_code == 404

        [event] = [line async for line in (await app.events(finished)).body_iterator]
        assert '"state": "acked"' in event
        assert [await app.cancel(job) for job in ("1-0-99", finished, await app.start(1))] == [False, False, True]
