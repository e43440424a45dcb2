"""A user's tests, which the program in `fixture.py` runs."""

import queue
import threading
import time

import pytest

import raftq
from tests.released.oracle.program import DEADLINE_SECONDS

LAST_MAIL = 1


class MailService:
    """Like a module of an application, it has one client and one consumer for all tests."""

    def __init__(self):
        self.client = raftq.Client()
        self.handled = queue.Queue()
        self.thread = threading.Thread(target=self._consume, daemon=True)

    def _consume(self):
        with self.client.queue("mails").consume(prefetch=0, lease_seconds=10) as consumer:
            for delivery in consumer:
                with delivery:
                    pass
                self.handled.put((delivery.body, delivery.deliveries, delivery.failures))
                if delivery.body == LAST_MAIL:
                    break


@pytest.fixture(scope="session")
def service():
    service = MailService()
    yield service
    service.thread.join(DEADLINE_SECONDS)
    service.client.close()


@pytest.mark.parametrize("number", range(LAST_MAIL + 1))
def test_a_running_consumer_gets_the_mail(raftq_server, service, seen, number):
    service.client.queue("mails").enqueue(number)
    if not service.thread.is_alive():
        service.thread.start()

    seen.arrived("mail", service.handled.get(timeout=DEADLINE_SECONDS))

    # The next test begins during a long poll.
    while number < LAST_MAIL and not any(each.waiting for each in service.client.consumers("mails")):
        time.sleep(0.01)


@pytest.mark.parametrize("number", range(2))
def test_each_test_begins_with_an_empty_cluster(raftq_server, seen, number):
    with raftq.Client() as client:
        seen.arrived("orders", [each["name"] for each in client.queues(prefix="orders")])
        client.queue("orders").enqueue(number)
