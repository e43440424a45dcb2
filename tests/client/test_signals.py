"""Signals in the Python client, in workers and in the `Recorder`."""

import re
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from raftq import Client, Refused, Rejected, SyncDelivery, Worker
from raftq.testing import Recorder

PAGE = Path(__file__).parents[2] / "docs/writing-jobs/signals.md"


def example(name: str, monkeypatch: pytest.MonkeyPatch) -> Any:
    module = ModuleType("example")
    monkeypatch.setitem(sys.modules, "example", module)
    [source] = re.findall(rf"```python\n# {name}.py\n(.*?)```", PAGE.read_text(), re.DOTALL)
    exec(compile(source, PAGE, "exec", dont_inherit=True), vars(module))  # noqa: S102 - the example of the manual
    return module


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("events", "printed"),
    [
        ("paid checkout", ["to ship"]),
        ("checkout failed paid paid", ["to ship"]),
        ("checkout cancelled", ["cancelled"]),
        ("checkout failed", ["cancelled"]),
        ("checkout timeout paid", ["cancelled", "to refund"]),
        ("checkout checkout paid", ["to ship"]),
        ("checkout paid checkout", ["to ship"]),
        ("checkout paid timeout timeout checkout", ["to ship"]),
        ("checkout timeout checkout paid", ["cancelled", "to refund"]),
    ],
)
def test_the_payment_of_the_manual_handles_every_outcome(events, printed, capsys, monkeypatch, tmp_path) -> None:
    monkeypatch.chdir(tmp_path)
    with closing(sqlite3.connect("shop.db")) as db:
        db.execute("CREATE TABLE orders AS SELECT 7 AS id, 'open' AS state")
    shop = example("payments", monkeypatch)
    with Recorder() as recorder:
        for event in events.split():
            if event == "checkout":
                shop.on_checkout(7)
            elif event != "timeout":
                shop.on_webhook(7, event)
            recorder.work(shop.worker, seconds=4 * shop.DAY if event == "timeout" else 0)
        recorder.work(shop.worker)
        shop.on_checkout(8)
        shop.settle.signal("payment-8")
        with pytest.raises(Rejected, match="unknown payment status True"):
            recorder.work(shop.worker)
    assert capsys.readouterr().out.splitlines() == [f"order 7: {text}" for text in printed]


def test_the_approval_of_the_manual_pays_only_after_a_timely_yes(capsys, monkeypatch) -> None:
    shop = example("approvals", monkeypatch)

    def ask() -> str:
        shop.request_refund(7)
        recorder.work(shop.worker, seconds=0)
        return capsys.readouterr().out.strip().rpartition("/")[2]

    def result() -> str:
        recorder.work(shop.worker)
        return capsys.readouterr().out

    with Recorder() as recorder:
        question = ask()
        assert [shop.on_answer(question, text) for text in ("refused", "approved")] == [
            "Thank you.",
            "This question is closed.",
        ]
        assert result() == "order 7: refused\n"
        question = ask()
        assert [result(), shop.on_answer(question, "approved"), result()] == [
            "order 7: no answer\n",
            "This question is closed.",
            "",
        ]
        shop.on_answer(ask(), "approved")
        assert result() == "order 7: refunded\n"
        shop.on_answer(ask(), "perhaps")
        with pytest.raises(Rejected, match="unknown answer"):
            result()


@pytest.mark.parametrize("is_bulk", [False, True])
def test_a_handler_that_cannot_see_the_outcome_still_runs_with_warnings(is_bulk: bool, caplog) -> None:
    worker, paid = Worker(), []

    def pay_one(order: int) -> None:
        paid.append(order)

    def pay_all(orders: list[int]) -> None:
        paid.extend(orders)

    @worker.handler("careful")
    def careful(_delivery: SyncDelivery) -> None: ...

    pay: Any = worker.bulk_handler("refunds", size=5)(pay_all) if is_bulk else worker.handler("refunds")(pay_one)
    with Recorder() as recorder:
        careful.enqueue(wait_for="a", delay_seconds=60)
        pay.enqueue(1)
        recorder.work(worker)
        assert "takes no Delivery" not in caplog.text
        for order in 2, 3:
            pay.enqueue(order, wait_for=str(order), delay_seconds=60)
        assert caplog.text.count("takes no Delivery") == 1
        pay.signal("2", False)
        recorder.work(worker)
    assert paid == [1, 2, 3]
    assert re.findall("It now (.*),", caplog.text) == ["ignores a signal's value", "runs after a timeout"]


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
