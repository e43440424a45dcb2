"""TLS handshakes get a share of the event loop's time."""

import ssl

import pytest

from raftq.api.request.handshake_budget import BURST_MAX, HandshakeBudget


@pytest.mark.parametrize(("work_seconds", "count"), [(0, 1), (0.021, 10), (60, BURST_MAX)])
def test_other_work_earns_a_limited_burst_of_handshakes(work_seconds, count):
    clock = iter([0, work_seconds, work_seconds])
    budget = HandshakeBudget(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), clock.__next__)
    assert [budget.take(), budget.take()] == [count, 1]


def test_costly_handshakes_earn_no_further_handshakes():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    clock = iter([0, 1, 1, 2, 2])
    budget = HandshakeBudget(context, clock.__next__)
    budget.take()

    with pytest.raises(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_side=True).do_handshake()
    assert budget.take() == 1
    assert list(clock) == []
