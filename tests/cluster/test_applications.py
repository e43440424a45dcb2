"""The example applications as real processes: no work is lost when a part of them fails or is killed."""

from collections import Counter

import pytest

from raftq import Client, NewMessage
from raftq.common.free_ports import free_port
from raftq.node.local.polling import wait_until
from raftq.testing import Server
from tests.cluster.client import ask
from tests.cluster.programs import Start, done, serves

pytestmark = pytest.mark.extended


def test_an_order_whose_message_was_lost_is_confirmed_when_the_request_is_repeated(
    raftq_server: Server, start: Start
) -> None:
    port = free_port()
    order = f"http://127.0.0.1:{port}/orders/a-7"
    serves(start("uvicorn", "examples.fastapi_app:app", f"--port={port}"), order)
    with raftq_server.silent():
        lost = ask("PUT", order, {"item": "lamp"})
    assert (lost.status, "ask again" in lost.json()["detail"]) == (503, True)
    assert ask("GET", order).json() == {"confirmed": False}

    assert ask("PUT", order, {"item": "lamp"}).status == 200
    start("raftq.cli", "worker", "examples.fastapi_app:worker")
    wait_until(lambda: ask("GET", order).json() == {"confirmed": True}, 60, "the order to be confirmed")


def test_a_text_may_have_more_words_than_a_transaction_takes_messages(raftq_server: Server, start: Start) -> None:
    done(start("examples.pipeline", "put", "word " * 1001))
    with Client(raftq_server.url) as client:
        counts = client.queue("counts")
        counts.define()
        start("examples.pipeline", "run")
        wait_until(lambda: counts.stats()["ready"] == 1, 300, "the words to be counted")
    assert done(start("examples.pipeline", "show")) == ["1001 word"]


def test_every_word_is_counted_once_though_stages_are_killed(raftq_server: Server, start: Start) -> None:
    texts = [f"to be or not to be {number}" for number in range(500)]
    with Client(raftq_server.url) as client:
        queues = [client.queue(name) for name in ("texts", "words")]
        for queue in queues:
            queue.define()
        queues[0].enqueue_many([NewMessage(body=text) for text in texts])
        for acked in (50, 150, 250, 350):
            running = [start("examples.pipeline", "run") for _ in range(2)]
            wait_until(lambda least=acked: queues[1].stats()["totals"]["acked"] >= least, 300, "words to be counted")
            for process in running:
                process.kill()
        start("examples.pipeline", "run")
        waiting = lambda: any(of["ready"] or of["leased"] for of in (queue.stats() for queue in queues))  # noqa: E731
        wait_until(lambda: not waiting(), 300, "all words to be counted")
    expected = Counter(word for text in texts for word in text.split())
    shown = [line.split() for line in done(start("examples.pipeline", "show"))]
    assert {word: int(times) for times, word in shown} == expected
