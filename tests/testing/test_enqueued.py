"""`Recorder.enqueued` never answers "nothing" to a question that it does not understand."""

import pytest

from raftq import Client, Worker
from raftq.testing import Recorder


def test_enqueued_returns_the_messages_of_a_handler():
    worker = Worker()

    @worker.handler("mails")
    def send(to: str) -> None: ...

    @worker.handler("payments", kind="pay")
    def pay(order: int) -> None: ...

    @worker.handler("payments", kind="refund")
    def refund(order: int) -> None: ...

    with Recorder() as recorder:
        send.enqueue("ada")
        pay.enqueue(7)
    assert [[each.body for each in recorder.enqueued(one)] for one in (send, pay, refund)] == [["ada"], [7], []]


@pytest.mark.parametrize("method", ["enqueued", "published"])
def test_anything_else_is_refused(method):
    with Recorder() as recorder, Client() as client:
        for wrong in print, client.queue("mails"), ["mails"]:
            with pytest.raises(TypeError, match="takes the name"):
                getattr(recorder, method)(wrong)
