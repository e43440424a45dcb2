"""The ways in which a client sends a message. A new way gets a class here, and so meets every fault of the table."""

import asyncio
import json
from contextlib import ExitStack, suppress

from raftq import Client, Enqueue, NewMessage, OutcomeUnknown, Unavailable
from raftq.celery.broker import Broker
from raftq.celery.settings import Settings
from raftq.client import internals
from raftq.client.connection.direct_attempt import DirectAttempt

#: Only aiohttp sends this.
_OF_AIOHTTP = b"Accept-Encoding: gzip, deflate"


class Sender:
    def __init__(self, seeds, monkeypatch):
        self.client = Client(seeds)
        self.thread = self.client._loop

    def wait(self, seconds):
        self.thread.run(asyncio.sleep(seconds))

    def number_of(self, body):
        return int(body)

    def fill_pool(self):
        async def overlap():
            await asyncio.gather(*[client.stats("jobs") for _ in range(12)])

        client = self.async_client()
        self.thread.run(overlap())

    def async_client(self):
        return self.client._wrapped

    def close(self):
        self.thread.close()


class CallingThread(Sender):
    def __init__(self, seeds, monkeypatch):
        super().__init__(seeds, monkeypatch)
        self._attempts = []
        send = DirectAttempt.send
        monkeypatch.setattr(
            DirectAttempt, "send", lambda attempt, wait: self._attempts.append(attempt) or send(attempt, wait)
        )

    def send(self, number):
        self._attempts.clear()
        self.client.queue("jobs").enqueue(number)

    def has_sent(self, write):
        return bool(self._attempts)


class TaskOfAnotherLoop(CallingThread):
    def send(self, number):
        self._attempts.clear()
        asyncio.run(internals.AwaitedQueue(self.client, "jobs").enqueue(number))


class TaskOfOwnLoop(CallingThread):
    def send(self, number):
        self._attempts.clear()
        self.thread.run(self.async_client().queue("jobs").enqueue(number))


class LoneEnqueue(Sender):
    def send(self, number):
        self.client.enqueue("jobs", [NewMessage(body=number)])

    def has_sent(self, write):
        return write.startswith(b"POST") and _OF_AIOHTTP not in write


class Pool(Sender):
    def send(self, number):
        self.client.transact([Enqueue("jobs", [NewMessage(body=number)])])

    def has_sent(self, write):
        return _OF_AIOHTTP in write


class Stream(Sender):
    """A stream never reconnects, so its program opens another one and repeats the message, as the manual says."""

    def __init__(self, seeds, monkeypatch):
        super().__init__(seeds, monkeypatch)
        self._opened = ExitStack()
        self._stream = None

    def send(self, number):
        with suppress(Unavailable, OutcomeUnknown):
            return self._enqueue(number)
        self._opened.close()
        self._stream = None
        return self._enqueue(number)

    def _enqueue(self, number):
        self._stream = self._stream or self._opened.enter_context(self.client.stream())
        return self._stream.enqueue("jobs", NewMessage(body=number), request_id=f"message {int(number)}")

    def has_sent(self, write):
        return write[0] == 0x82

    def close(self):
        self._opened.close()
        super().close()


class CeleryProducer(Sender):
    def __init__(self, seeds, monkeypatch):
        self._broker = Broker(Settings(",".join(seeds), None, None, None))
        self.thread = self._broker._thread

    def send(self, number):
        content = {
            "body": str(number),
            "headers": {},
            "properties": {"priority": 0},
            "request_id": f"task {int(number)}",
        }
        self._broker.publish(content | {"content_type": "text/plain", "content_encoding": "utf-8"}, "", "jobs")

    def has_sent(self, write):
        return write.startswith(b"POST") and _OF_AIOHTTP not in write

    def async_client(self):
        return self._broker.client

    def number_of(self, body):
        return int((json.loads(body) if isinstance(body, str) else body)["body"])


SENDERS = {
    "calling thread": CallingThread,
    "task of another loop": TaskOfAnotherLoop,
    "task of the own loop": TaskOfOwnLoop,
    "lone enqueue": LoneEnqueue,
    "pool": Pool,
    "stream": Stream,
    "celery": CeleryProducer,
}
