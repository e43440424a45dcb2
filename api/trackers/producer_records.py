"""Tracks how many messages each producer has enqueued through this node in the last hour, and when."""

from collections import OrderedDict
from collections.abc import Iterator

from msgspec import Struct
from msgspec.structs import replace

from raftq.requests import RELAY_PREFIX

_MINUTE_MS = 60_000
_MINUTES = 60
#: Maximum number of tracked producers. A program counts once for each queue that it enqueues to.
_TRACKED_MAX = 2_000
#: Number of send times that are stored for a producer. Requests within `_BURST_MS` count as one send.
SENDS_MAX = 32
_BURST_MS = 500
#: A larger request belongs to a bulk job, whose even pace must not be taken for a timer.
_BULK_MESSAGES = 100
#: A shorter silence of a producer is never reported.
SILENCE_MS_MIN = 240_000


class Producer(Struct, frozen=True, array_like=True, gc=False):
    #: Key of the queue.
    queue: str
    #: The name in the producer's `Raftq-Worker` header, or else its token id or address.
    worker: str
    #: Name of the producer's token. None if it has no token.
    token: str | None


class Sends(Struct, array_like=True, gc=False):
    """When a producer has enqueued into a queue, in wall time."""

    queue: str
    worker: str
    since_ms: int
    last_ms: int
    longest_gap_ms: int = 0
    #: The latest sends, oldest first.
    times: list[int] = []
    token: str | None = None

    @property
    def is_relay(self) -> bool:
        return self.worker.startswith(RELAY_PREFIX)


class NodeSends(Struct, array_like=True):
    #: Every producer that has used the node since this time is listed.
    known_since_ms: int
    producers: list[Sends]
    #: (name of an outbox relay, name of its token) -> time of its last heartbeat.
    heartbeats: dict[tuple[str, str | None], int]


def _is_timed(producer: Producer, messages: int, is_delayed: bool) -> bool:
    """Return whether the time of this send belongs into `Sends.times`."""
    return (not is_delayed and messages < _BULK_MESSAGES) or producer.worker.startswith(RELAY_PREFIX)


class ProducerTracker:
    def __init__(self) -> None:
        #: Producer -> (minute since 1970 -> number of messages, its sends). The least recently active producer, and
        #: each producer's oldest minute, come first.
        self._sent: OrderedDict[Producer, tuple[dict[int, int], Sends]] = OrderedDict()
        self._known_since_ms = 0
        self._heartbeats: dict[tuple[str, str | None], int] = {}

    def record(self, producer: Producer, messages: int, wall_ms: int, is_delayed: bool = False) -> None:
        """Record that an enqueue of this many messages was committed at `wall_ms`.

        Delayed messages show no timer: a Celery task that retries at a fixed interval sends them until it succeeds.
        """
        record = self._sent.get(producer)
        minute = wall_ms // _MINUTE_MS
        if record is None:
            times = [wall_ms] if _is_timed(producer, messages, is_delayed) else []
            first = Sends(producer.queue, producer.worker, wall_ms, wall_ms, _BURST_MS, times, producer.token)
            self._sent[producer] = {minute: messages}, first
            self._known_since_ms = self._known_since_ms or wall_ms
            if len(self._sent) > _TRACKED_MAX:
                _, (_, evicted) = self._sent.popitem(last=False)
                self._known_since_ms = evicted.last_ms
            return
        self._sent.move_to_end(producer)
        minutes, sends = record
        if minute not in minutes and len(minutes) >= _MINUTES:
            del minutes[next(iter(minutes))]
        minutes[minute] = minutes.get(minute, 0) + messages
        if wall_ms - sends.last_ms >= _BURST_MS:
            sends.longest_gap_ms = max(sends.longest_gap_ms, wall_ms - sends.last_ms)
            sends.last_ms = wall_ms
            if _is_timed(producer, messages, is_delayed):
                sends.times = [*sends.times[1 - SENDS_MAX :], wall_ms]

    def record_heartbeat(self, worker: str, token: str | None, wall_ms: int) -> None:
        if worker.startswith(RELAY_PREFIX):
            self._heartbeats.pop((worker, token), None)
            self._heartbeats[worker, token] = wall_ms
            if len(self._heartbeats) > _TRACKED_MAX:
                del self._heartbeats[next(iter(self._heartbeats))]

    def sends(self, wall_ms: int) -> NodeSends:
        """Return a copy of the records. To keep it small, only silent producers have their `times`."""
        self._known_since_ms = self._known_since_ms or wall_ms
        producers = [
            replace(item, times=item.times if wall_ms - item.last_ms >= SILENCE_MS_MIN else [])
            for _, item in self._sent.values()
        ]
        return NodeSends(self._known_since_ms, producers, dict(self._heartbeats))

    def last_hour(self, namespace: str, wall_ms: int) -> Iterator[tuple[Producer, int]]:
        """Yield each producer of the namespace's queues, with the number of messages that it has sent in
        the last hour.
        """
        first = wall_ms // _MINUTE_MS - _MINUTES + 1
        for producer, (minutes, _) in self._sent.items():
            count = sum(messages for minute, messages in minutes.items() if minute >= first)
            if count and producer.queue.startswith(f"{namespace}/"):
                yield producer, count
