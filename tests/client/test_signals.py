"""Signals in the Python client, in workers and in the `Recorder`."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from raftq import Client, Refused, SyncDelivery, Worker
from raftq.testing import Recorder

PAGE = Path(__file__).parents[2] / "docs/signals.md"


def test_the_webhook_of_the_manual_may_arrive_before_its_message(capsys) -> None:
    program = {"__name__": __name__}
    exec(  # noqa: S102 - the example of the manual
        compile(re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)[0], PAGE, "exec", dont_inherit=True),
        program,
    )
    with Recorder() as recorder:
        program["on_webhook"](1, "paid")
        for order in 1, 2, 3:
            program["on_checkout"](order)
        recorder.work(program["worker"], seconds=0)
        assert capsys.readouterr().out == "order 1: shipped\n"
        outcomes = [program["ship"].signal("payment-2", status) for status in ("paid", "failed")]
        recorder.work(program["worker"])
        assert [*outcomes, program["ship"].signal("payment-3")] == ["delivered", "duplicate", "stored"]
    assert capsys.readouterr().out == "order 2: shipped\norder 3: no payment within three days\n"


def test_the_recorder_repeats_the_first_outcome_and_runs_a_message_with_its_value() -> None:
    worker = Worker()

    @worker.handler("refunds")
    def refund(_order: int, delivery: SyncDelivery) -> object:
        return delivery.signal

    with Recorder() as recorder:
        refund.enqueue(1, wait_for="a", delay_seconds=60, then=refund.message(2, wait_for="a", delay_seconds=60))
        refund.enqueue(3, wait_for="b", delay_seconds=60)
        assert [refund.signal("a", False, request_id=key) for key in "xxy"] == ["delivered", "delivered", "duplicate"]
        first, other = recorder.enqueued("refunds")
        assert [message.run(refund) for message in (first, *first.then, other)] == [False, False, None]


@pytest.mark.parametrize(("name", "keep_seconds"), [("", 60), ("é" * 100, 60), ("a", 1e8), ("a", 0.5)])
def test_the_recorder_refuses_the_signals_that_a_node_refuses(name: str, keep_seconds: float) -> None:
    with Recorder(), Client() as client, pytest.raises(Refused):
        client.signal("refunds", name, keep_seconds=keep_seconds)


def test_bytes_are_refused_as_a_value_instead_of_arriving_as_base64() -> None:
    with Recorder(), Client() as client, pytest.raises(TypeError, match="cannot be bytes"):
        client.signal("refunds", "a", b"yes")
