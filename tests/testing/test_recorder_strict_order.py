"""A `Recorder` stops a strict group at a failure, as a node does."""

from collections.abc import Iterator

import pytest

from raftq import Client, Refused, Rejected, Worker
from raftq.testing import Recorder


class Ledger:
    def __init__(self, recorder: Recorder, client: Client) -> None:
        self.recorder, self.client, self.worker = recorder, client, Worker()
        self.booked: list[str] = []

        @self.worker.handler("ledger")
        def book(entry: str) -> None:
            if entry == "bad":
                raise Rejected("no such account")
            self.booked.append(entry)

    def send(self, *entries: str, group: str | None = "ada") -> list[str]:
        return [self.client.queue("ledger").enqueue(entry, group=group).id for entry in entries]

    def work(self) -> list[str]:
        self.recorder.work(self.worker, follow_failures=True)
        return self.booked


@pytest.fixture
def ledger() -> Iterator[Ledger]:
    with Recorder() as recorder, Client() as client:
        client.define_queue("ledger", {"strict_order": True})
        yield Ledger(recorder, client)


def test_a_group_stops_until_its_failed_job_is_skipped(ledger: Ledger) -> None:
    ledger.client.define_queue("ledger", {"max_failures": 3})
    ledger.send("bad", "pay")
    ledger.send("bad", "no group", group=None)
    ledger.send("other", group="bob")
    ledger.client.resume("ledger", group="ada")
    assert ledger.work() == ["no group", "other"]

    ledger.client.resume("ledger", group="ada", skip_failed=True)
    assert ledger.work() == ["no group", "other", "pay"]


@pytest.mark.parametrize("value", [False, None])
def test_a_group_continues_once_the_setting_is_changed_to_false_or_its_default(
    ledger: Ledger, value: bool | None
) -> None:
    ledger.client.change_queue("ledger", {"strict_order": value})
    ledger.send("bad", "pay")
    assert ledger.work() == ["pay"]


def test_a_cancelled_job_leaves_no_stop(ledger: Ledger) -> None:
    cancelled, _ = ledger.send("bad", "pay")
    ledger.client.cancel_message("ledger", cancelled)
    assert ledger.work() == ["pay"]


def test_a_priority_in_a_strict_group_is_reported(ledger: Ledger) -> None:
    ledger.client.queue("ledger").enqueue("urgent", group="ada", priority=9)
    [refusal] = ledger.recorder._jobs.unsimulated.refusals
    assert "ledger has strict_order" in refusal


def test_a_skip_that_names_its_job_skips_no_other(ledger: Ledger) -> None:
    first, _, _ = ledger.send("bad", "bad", "pay")
    ledger.work()
    ledger.client.resume("ledger", group="ada", skip_failed=True, failed_message=first)
    ledger.work()

    with pytest.raises(Refused, match="not stopped at"):
        ledger.client.resume("ledger", group="ada", skip_failed=True, failed_message=first)
    assert ledger.work() == []
