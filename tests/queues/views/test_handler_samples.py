"""The estimate of a backlog by handler, compared with what was enqueued."""

import pytest

from raftq.queues import commands as c
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.message_format import pack, pack_message
from raftq.queues.views.handler_samples import HandlerReads
from tests.queues.conftest import QUEUE

pytestmark = pytest.mark.sweep


def job(name, body=b"1", group=b""):
    return pack_message(body, attributes=b'{"kind":"%s"}' % name.encode(), group=group)


def send(driver, messages, priority=0, size=500):
    parts = [EnqueuePart(priority, None, pack(messages[at : at + size])) for at in range(0, len(messages), size)]
    driver.together(*[c.Enqueue(QUEUE, [part]) for part in parts])


def backlog(driver):
    return HandlerReads(driver.machine.view()).backlog(QUEUE)


def test_a_short_backlog_is_counted_exactly_with_the_names_of_each_framework(driver):
    assert backlog(driver) == ({}, 0, True)
    celery, django = pack_message(b"1", attributes=b'{"task":"shop.bill"}'), pack_message(b'{"task":"shop.ship"}')
    send(driver, [job("leased"), *[job("mail")] * 100, *[celery] * 30, django, django, pack_message(b"1")])
    driver.lease(1)
    assert backlog(driver) == ({"mail": 100, "shop.bill": 30, "shop.ship": 2, None: 1}, 133, True)


@pytest.mark.parametrize(("limit", "fair"), [(None, None), (1, None), (None, 1)])
def test_a_flood_is_found_behind_other_jobs(driver, limit, fair):
    driver.do(c.DefineQueueWithOptions(QUEUE, c.QueueSettings(max_leased_per_group=limit), options={"fair": fair}))
    mail, bill, flood = (job(name, group=name.encode()) for name in ("mail", "bill", "flood"))
    send(driver, [mail, bill] * 300 + [flood] * 2000 + [mail] * 400)
    sample = backlog(driver)
    assert sample.handlers == pytest.approx({"flood": 2000, "mail": 700, "bill": 300}, abs=150)
    assert sample.sampled < 300
    assert not sample.is_exact


def test_gaps_between_sequence_numbers_do_not_distort_the_estimate(driver):
    send(driver, [job("old")] * 500)
    send(driver, [job("urgent")] * 20_000, priority=5)
    send(driver, [job("new")] * 1500)
    assert backlog(driver).handlers == pytest.approx({"urgent": 20_000, "new": 1500, "old": 500}, abs=500)
    for _ in range(20):
        driver.lease(1000)
    assert backlog(driver).handlers == pytest.approx({"new": 1500, "old": 500}, abs=100)


def test_only_a_few_large_bodies_are_read(driver):
    body = b'{"task":"shop.ship","args":"%s"}' % (b"x" * 100_000)
    send(driver, [job("video", body), pack_message(body)] * 20, size=1)
    driver.restart()
    blocks = driver.machine.view()._state.blocks
    assert backlog(driver) == ({"video": 20, "shop.ship": 20}, 40, False)
    assert blocks.read_bytes < 4 * len(body)


def test_only_one_huge_body_is_read(driver):
    body = b'{"task":"shop.ship","args":"%s"}' % (b"x" * 2_200_000)
    send(driver, [pack_message(body)] * 2, size=1)
    driver.restart()
    assert backlog(driver).handlers == {"shop.ship": 2}
    assert driver.machine.view()._state.blocks.read_bytes < 2 * len(body)
