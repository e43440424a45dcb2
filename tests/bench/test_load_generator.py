"""The load generator counts every response, and notices every pause of the server."""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest

from raftq.bench import load_generator, load_result, request_scripts
from raftq.bench.connection import BenchmarkError, encode_request, response_length
from raftq.bench.load_result import Latency, LoadResult

Answer = Callable[[int], Awaitable[bytes]]
ACCEPTED = b"HTTP/1.1 201 Created\r\nContent-Length: 2\r\n\r\n{}"
REFUSED = b"HTTP/1.1 429 Too Many Requests\r\nRetry-After: 1\r\nContent-Length: 0\r\n\r\n"
BROKEN = b"HTTP/1.1 503 No\r\nContent-Length: 0\r\n\r\n"


@asynccontextmanager
async def serving(answer: Answer) -> AsyncIterator[str]:
    """Serve requests with `answer`, which gets the number of the request from 1. None closes the connection."""
    came = 0

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal came
        try:
            while await reader.readuntil(b"\r\n\r\n"):
                came += 1
                if not (data := await answer(came)):
                    break
                writer.write(data)
        except asyncio.IncompleteReadError, ConnectionError:
            pass
        finally:
            writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1") as server:
        port = server.sockets[0].getsockname()[1]
        yield f"http://127.0.0.1:{port}"


async def offer(url: str, rate: float, connections: int, seconds: float = 1) -> LoadResult:
    talk = request_scripts.repeat(encode_request("GET", "/"))
    return await asyncio.to_thread(
        load_generator.run_load, url, talk, rate=rate, connections=connections, seconds=seconds, sources=["127.0.0.5"]
    )


@pytest.mark.sweep
async def test_answers_are_counted_by_status() -> None:
    answers = [ACCEPTED, REFUSED, ACCEPTED, BROKEN, b""]
    given = []

    async def answer(number: int) -> bytes:
        given.append(answers[number % len(answers)])
        return given[-1]

    async with serving(answer) as url:
        seen = await offer(url, 100, 10)
    assert seen.messages == given.count(ACCEPTED) > 0
    assert len(seen.refused) == given.count(REFUSED) > 0
    assert seen.errors == {"503": given.count(BROKEN), "closed": given.count(b"")}
    # Requests due in two seconds, warm-up included. The last one may be due at the very end.
    assert 199 <= len(given) + seen.unsent <= 201


@pytest.mark.sweep
async def test_a_pause_of_the_server_delays_every_request_due_in_it() -> None:
    """The pause takes more than half of the measured time. A pause of this machine may follow."""

    async def answer(number: int) -> bytes:
        if number == 50:
            await asyncio.sleep(3.5)
        return ACCEPTED

    async with serving(answer) as url:
        seen = await offer(url, 100, 1, seconds=5)
    assert seen.latency.p50_ms > 100
    assert seen.latency_since_sent.p50_ms < 100


@pytest.mark.extended
async def test_a_closed_loop_has_as_many_under_way_as_connections() -> None:
    waiting: list[asyncio.Future[None]] = []

    async def answer(number: int) -> bytes:
        """Answer only when the third request has arrived."""
        waiting.append(asyncio.get_running_loop().create_future())
        if len(waiting) == 3:
            for each in waiting:
                each.set_result(None)
            waiting.clear()
        else:
            await asyncio.wait([waiting[-1]], timeout=2)  # the last ones wait in vain
        return ACCEPTED

    async with serving(answer) as url:
        seen = await offer(url, 0, 3)
    assert seen.messages > 3
    assert seen.errors == {}
    assert seen.unsent == 0


@pytest.mark.sweep
async def test_an_endless_load_sends_what_was_due_when_it_was_stopped() -> None:
    """Requests that are due at the end must count, even after a pause of the server."""
    held, come = asyncio.Event(), asyncio.Event()

    async def answer(number: int) -> bytes:
        if number == 6:
            come.set()
            await held.wait()
        return ACCEPTED

    async with serving(answer) as url:
        with load_generator.running(
            url, request_scripts.repeat(encode_request("GET", "/")), rate=200, connections=1
        ) as running:
            await come.wait()
            await asyncio.sleep(0.3)  # this is how long the answer is held
            stopped = asyncio.create_task(asyncio.to_thread(running.stop))
            await asyncio.sleep(0.1)
            held.set()
            seen = await stopped
    assert seen.messages > 50
    late = [piece for piece in seen.done[5:] if piece[2] - piece[0] > 0.1]
    assert seen.done[5] in late
    # At 200 per second, about 40 more were due in the first 0.2 s of the pause.
    assert len(late) > 20


@pytest.mark.sweep
async def test_any_failed_request_gives_no_figures() -> None:
    async def answer(number: int) -> bytes:
        return BROKEN if number == 3 else ACCEPTED

    async with serving(answer) as url:
        with pytest.raises(BenchmarkError, match="'503': 1"):
            (await offer(url, 200, 2)).require_success()


def test_a_load_without_answers_gives_no_figures() -> None:
    with pytest.raises(BenchmarkError, match="0 succeeded"):
        LoadResult().require_success()


def test_latencies_are_told_apart_by_when_the_work_was_due() -> None:
    done = [(1.0, 1.0, 1.5, 1), (2.0, 2.25, 2.5, 1), (2.5, 2.5, 3.25, 1)]
    seen = LoadResult(done=done)
    assert seen.between(0, 2).latency == Latency(500, 500, 500, 1)
    assert seen.between(2, 3).latency == Latency(500, 750, 750, 2)
    assert seen.between(2, 3).latency_since_sent == Latency(250, 750, 750, 2)
    assert seen.between(2, 3).rate == 1  # the last one is answered later
    assert math.isnan(seen.between(3, 4).latency.p99_ms)


def test_a_late_answer_in_a_closed_loop_counts_for_those_that_would_have_waited() -> None:
    milliseconds = [1.0] * 199 + [101.0]
    assert load_result.latency(milliseconds).p99_ms == 1
    assert load_result.latency(milliseconds, closed=True).p99_ms > 50


@pytest.mark.parametrize(
    ("begun", "size"),
    [
        (b"HTTP/1.1 201 Created\r\nContent-Len", None),
        (b"HTTP/1.1 201 Created\r\nContent-Length: 7\r\nX: y\r\n\r\n{}", 49 + 7),
        (b"HTTP/1.1 201 Created\r\ncontent-length: 0\r\n\r\n", 43),
        (b"HTTP/1.1 204 No Content\r\n\r\n", 27),
    ],
)
def test_how_long_an_answer_is(begun: bytes, size: int | None) -> None:
    assert response_length(begun) == size
