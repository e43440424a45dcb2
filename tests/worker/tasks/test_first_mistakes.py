"""A newcomer's mistakes get a message that names their cause."""

import pytest
from fastapi import Depends

from raftq import Worker, current_delivery


@pytest.mark.parametrize(
    ("first", "is_warned"),
    [("tasks", True), ("os.path", True), ("localhost", False), ("http://raftq", False), ("raftq:7701", False)],
)
def test_a_name_in_place_of_the_url_is_warned_of(first, is_warned, caplog):
    Worker(first)

    assert ("is a URL and no name" in caplog.text) == is_warned


def test_a_dependency_of_fastapi_is_warned_of(caplog):
    @Worker().task
    def export(session=Depends(dict)): ...  # noqa: B008 - the mistake

    assert "FastAPI's Depends object itself as 'session'" in caplog.text


@pytest.mark.sweep
async def test_too_much_progress_is_named(client, caplog):
    worker = Worker(client, retries=0)

    @worker.task
    def scan():
        current_delivery().report("x" * 20_000)

    await scan.aenqueue()
    await worker.run(signals=False, until_empty=True)

    assert "the progress cannot be stored: it has 20,002 bytes" in caplog.text


def test_the_recorder_warns_of_hooks_but_not_of_a_lifespan(raftq_recorder, caplog):
    worker = Worker()
    worker.lifespan(lambda: (yield 1))

    @worker.task
    def job(): ...

    raftq_recorder.work(worker)
    assert "the hooks" not in caplog.text

    worker.on_stop(lambda: None)
    raftq_recorder.work(worker)
    assert "the hooks" in caplog.text
