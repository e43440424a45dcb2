"""Under the `Recorder`, as on a node, a cancelled or failed batch sends only its error callbacks."""

from collections.abc import Iterator
from typing import Any

import pytest

from raftq import Client, NextMessage, Refused, Rejected, Worker, current_delivery
from raftq.testing import Recorder

NOWHERE = "http://127.0.0.1:1"
THEN = [NextMessage(queue="notes", body=str(when), when=when) for when in (None, "succeeded", "failed", "always")]


class Program:
    def __init__(self, recorder: Recorder, client: Client) -> None:
        self.recorder = recorder
        self.client = client
        self.notes: list[str] = []
        self.results: list[Any] = []
        self.worker = Worker(NOWHERE)
        self.worker.handler("parts")(lambda delivery: None)
        self.worker.handler("notes")(self.note)
        self.batch = client.batch("import", then=THEN, open_seconds=60)
        self.batch.create()

    def note(self, text: str) -> None:
        self.notes.append(text)
        try:
            self.results.append(current_delivery().results())
        except Refused as error:
            self.results.append(error.fields["reason"])

    def work(self, **options: Any) -> list[str]:
        self.recorder.work(self.worker, **options)
        return self.notes


@pytest.fixture
def program() -> Iterator[Program]:
    with Recorder() as recorder, Client(NOWHERE) as client:
        yield Program(recorder, client)


def test_a_cancelled_batch_sends_no_follow_up_without_a_condition(program: Program) -> None:
    program.client.queue("parts").enqueue(1, batch=program.batch)
    program.batch.cancel()
    assert program.work() == ["failed", "always"]


def test_a_batch_that_is_never_closed_sends_its_error_callbacks_after_its_parts(program: Program) -> None:
    program.client.queue("parts").enqueue(1, batch=program.batch, delay_seconds=100)
    assert program.work(seconds=70) == []
    assert (program.batch.wait(0).state, program.batch.wait(0).has_ended) == ("failed", False)
    with pytest.raises(Refused, match="not closed in time"):
        program.batch.close()

    assert program.work() == ["failed", "always"]
    assert program.results == ["not_done", "not_done"]


def test_a_failed_batch_that_still_takes_parts_refuses_a_rerun_of_its_producer(program: Program) -> None:
    program.client.queue("parts").enqueue(1, batch=program.batch, delay_seconds=100)
    assert program.batch.create().state == "open"

    program.work(seconds=70)
    with pytest.raises(Refused, match="not closed in time"), program.batch:
        pytest.fail("the producer has run")

    assert program.work() == ["failed", "always"]
    assert program.batch.create().state == "failed"


def test_an_open_batch_outlasts_work_that_takes_no_time(program: Program) -> None:
    program.client.queue("parts").enqueue(1, batch=program.batch)
    assert program.work() == []
    program.batch.close()
    assert program.work() == ["None", "succeeded", "always"]


def test_a_failed_batch_takes_the_parts_of_its_parts_and_does_not_wait_for_dead_letters(program: Program) -> None:
    @program.worker.handler("pages")
    def crawl(depth: int) -> None:
        if not depth:
            raise Rejected("not found")
        program.client.queue("pages").enqueue(depth - 1, batch=program.batch)

    program.client.queue("pages").enqueue(1, batch=program.batch, delay_seconds=100)
    assert program.work(seconds=200, follow_failures=True) == ["failed", "always"]
    state = program.batch.wait(0)
    assert (state.has_ended, state.acked, state.dead_letters) == (True, 1, 1)
