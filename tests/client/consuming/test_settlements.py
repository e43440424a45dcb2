"""Settlements that share a request keep their own results and outcomes."""

import asyncio

import msgspec
import pytest

from raftq import OutcomeUnknown, Refused, Unavailable
from raftq.client.consuming import settlements
from raftq.client.consuming.settlements import Action, Settlements
from raftq.client.models import Settled

ACK = Action("jobs", "ack")


class Node:
    def __init__(self, error=None, **result):
        self.requests, self.options = [], []
        self._error, self._result = error, {"status": "done"} | result

    async def settle(self, queue, verb, receipts, options, *, request_seconds):
        assert request_seconds, "a retry would settle twice"
        self.requests.append(" ".join([queue, verb, *receipts]))
        self.options.append(msgspec.msgpack.decode(msgspec.msgpack.encode(options)))
        if self._error:
            raise self._error
        return [Settled(receipt=receipt, **self._result) for receipt in receipts]


async def test_results_beyond_the_size_limit_go_into_later_requests_in_order(monkeypatch):
    monkeypatch.setattr(settlements, "RESULTS_BYTES_MAX", 4)
    node = Node()
    pending = Settlements(node.settle)
    texts = ["a", "b", "c", "too long", "d"]
    await asyncio.gather(*(pending.settle(ACK, text, msgspec.msgpack.encode(text)) for text in texts))
    assert [each["results"] for each in node.options] == [["a", "b"], ["c"], ["too long"], ["d"]]


async def test_extensions_share_a_request_only_up_to_the_limit_on_their_progress(monkeypatch):
    monkeypatch.setattr(settlements, "REQUEST_PROGRESS_BYTES_MAX", 15)
    node = Node(cancelled=True)
    pending = Settlements(node.settle)
    action = Action("jobs", "extend", (("progress", msgspec.msgpack.encode("half")),))
    assert await asyncio.gather(*(pending.settle(action, receipt) for receipt in "abc")) == ["cancelled"] * 3
    assert (node.requests, node.options) == (["jobs extend a b", "jobs extend c"], [{"progress": "half"}] * 2)


async def test_a_lease_takes_over_only_the_plain_acks_of_its_queue():
    node = Node()
    pending = Settlements(node.settle)
    pending.settle(Action("other", "ack"), "a")
    pending.settle(Action("jobs", "nack"), "b")
    pending.settle(Action("jobs", "ack", linger_seconds=0.001), "c", b"\1")
    cancelled, waiting = pending.settle(ACK, "d"), pending.settle(ACK, "e")
    acks = pending.take_acks("jobs")
    assert (acks.receipts, pending.take_acks("jobs")) == (["d", "e"], None)
    cancelled.cancel()
    for status in "gone", "done":  # only the first call counts
        acks.confirm([Settled(receipt=receipt, status=status) for receipt in "de"])
    acks.send_alone(is_in_doubt=False)
    await pending.close(600)
    assert (await waiting, sorted(node.requests)) == ("gone", ["jobs ack c", "jobs nack b", "other ack a"])


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        ({}, ["done", "done"]),
        ({"status": "gone"}, [OutcomeUnknown, "gone"]),
        ({"error": Unavailable("no leader")}, [OutcomeUnknown, Unavailable]),
    ],
)
async def test_an_ack_that_may_have_been_applied_is_never_reported_as_not_applied(response, expected):
    node = Node(**response)
    pending = Settlements(node.settle)
    in_doubt = pending.settle(ACK, "a")
    pending.take_acks("jobs").send_alone(is_in_doubt=True)
    assert pending.take_acks("jobs") is None
    outcomes = await asyncio.gather(in_doubt, pending.settle(ACK, "b"), return_exceptions=True)
    assert [each if isinstance(each, str) else type(each) for each in outcomes] == expected
    assert node.requests == ["jobs ack a b"]


@pytest.mark.parametrize(
    ("field", "repeated"), [("receipts", ["jobs ack 1.1.0 1.1.1", "jobs ack 1.2.0"]), ("results", [])]
)
async def test_only_refused_receipts_are_sent_again_for_each_lease(field, repeated):
    node = Node(Refused(422, {"field": field}))
    pending = Settlements(node.settle)
    for future in [pending.settle(ACK, receipt) for receipt in ("1.1.0", "1.2.0", "1.1.1")]:
        with pytest.raises(Refused):
            await future
    assert node.requests[1:] == repeated


async def test_closing_cancels_a_settlement_that_gets_no_response():
    pending = Settlements(lambda *_, **__: asyncio.Event().wait())
    future = pending.settle(ACK, "a")
    await pending.close(0.001)
    await asyncio.wait([future])
    assert future.cancelled()
