"""The diagnostic rule for a producer that was regular and has stopped.

Most silence is healthy: nights are quiet, imports end, and replicas come and go. So only two kinds of producers are
reported: those that sent on a timer, such as Celery's beat, and busy outbox relays whose heartbeats have ended too.
"""

from collections.abc import Iterable, Sequence
from functools import partial
from itertools import pairwise
from typing import Final

import msgspec

from raftq.api.diagnosis.cause_types import Finding, format_duration, format_time, make_finding
from raftq.api.http import identifiers
from raftq.api.interfaces import Node
from raftq.api.request.peer_client import query_peers
from raftq.api.state.incremental_scans import Scanner
from raftq.api.trackers.producer_records import SENDS_MAX, SILENCE_MS_MIN, NodeSends, ProducerTracker, Sends
from raftq.queues.views.celery_queues import is_consumer_register

PEER_CALL: Final = "producer-sends"
_REFRESH_MS: Final = 10_000
_PRODUCERS_PER_STEP: Final = 20
_LIFE_MS_MIN: Final = 110_000
#: A timer has at least this many equal gaps of at least this length. Shorter gaps indicate a paced bulk job.
_PERIODS_MIN = 4
_PERIOD_MS_MIN = 1_800
#: The silence that is reported, in periods of a timer, and in average gaps of a relay.
_MISSED_PERIODS = 3
_MISSED_GAPS = 12
_RELAY_SENDS_MIN: Final = 10
#: A heartbeat this long after a relay's last message shows that the relay had nothing more to send.
_IDLE_RELAY_MS: Final = 100_000
#: A stopped producer is reported for as long as it had been sending, within these bounds.
_SHOWN_MS_MIN = 900_000
_SHOWN_MS_MAX = 86_400_000
#: A producer that begins at most this long before another one stops may be its replacement.
_OVERLAP_MS: Final = 60_000

_TIMER_ADVICE: Final = "If this is a scheduler such as Celery's beat, read its log, and start it again."
_RELAY_ADVICE: Final = (
    "Check that an outbox relay runs and reaches its database. The messages wait in the outbox until it does."
)


class ProducerWatch:
    def __init__(self, node: Node, scanner: Scanner, producers: ProducerTracker) -> None:
        self._node = node
        self._scanner = scanner
        self._producers = producers
        self._findings: list[Finding] = []
        self._next_refresh_ms = 0

    async def find(self) -> list[Finding]:
        if (now_ms := self._node.replica.wall_ms()) >= self._next_refresh_ms:
            self._findings = await self._search(now_ms)
            self._next_refresh_ms = now_ms + _REFRESH_MS
        return self._findings

    async def _search(self, now_ms: int) -> list[Finding]:
        responses = await query_peers(self._node, PEER_CALL, b"")
        if responses.silent:  # a producer may be sending through that node
            return []
        nodes = [self._producers.sends(now_ms)]
        decode = msgspec.msgpack.Decoder(NodeSends).decode
        nodes += await self._scanner.map_in_steps(responses.payloads, lambda chunk: map(decode, chunk), 1)
        by_queue = await self._scanner.step(partial(_merge, nodes))
        known_ms = now_ms - max(node.known_since_ms for node in nodes)

        def judge(chunk: Sequence[Sends]) -> list[Finding]:
            chunk = [item for item in chunk if not _is_idle_relay(item, nodes)]
            found = (_find_stop(item, by_queue[item.queue].values(), now_ms, known_ms) for item in chunk)
            return [finding for finding in found if finding is not None and self._has_jobs(finding.key or "")]

        suspects = [item for queue in by_queue.values() for item in queue.values() if len(item.times) > _PERIODS_MIN]
        return await self._scanner.map_in_steps(suspects, judge, _PRODUCERS_PER_STEP)

    def _has_jobs(self, key: str) -> bool:
        """False for a deleted queue, and for Celery's own queues, to which each worker sends on a timer."""
        view = self._node.replica.stale()
        is_leased_from = view.settings(key) is not None and view.counter_values(key)["delivered"] > 0
        return is_leased_from and not is_consumer_register(key)


def _merge(nodes: Iterable[NodeSends]) -> dict[str, dict[str, Sends]]:
    """Return queue key -> name of a producer -> its sends through all nodes."""
    by_queue: dict[str, dict[str, Sends]] = {}
    for node in nodes:
        for item in node.producers:
            merged = by_queue.setdefault(item.queue, {}).setdefault(item.worker, item)
            if merged is not item:
                if item.last_ms > merged.last_ms:
                    merged.token = item.token
                merged.since_ms = min(merged.since_ms, item.since_ms)
                merged.last_ms = max(merged.last_ms, item.last_ms)
                merged.longest_gap_ms = max(merged.longest_gap_ms, item.longest_gap_ms)
                merged.times = sorted(merged.times + item.times)[-SENDS_MAX:]
    return by_queue


def _is_idle_relay(sends: Sends, nodes: Iterable[NodeSends]) -> bool:
    relay = sends.worker, sends.token
    return any(node.heartbeats.get(relay, 0) >= sends.last_ms + _IDLE_RELAY_MS for node in nodes)


def _period_ms(gaps: Sequence[int]) -> int | None:
    """Return the period of a timer: a gap that repeats, and that accounts for most of the time.

    A few gaps may be equal by chance, so the tolerance grows with their number.
    """
    if len(gaps) < 8:
        tolerance = 0.02
    elif len(gaps) < 16:
        tolerance = 0.05
    else:
        tolerance = 0.1
    for period in sorted(gaps, reverse=True):
        equal = [gap for gap in gaps if abs(gap - period) <= tolerance * period]
        if period >= _PERIOD_MS_MIN and len(equal) >= _PERIODS_MIN and sum(equal) >= 0.7 * sum(gaps):
            return sum(equal) // len(equal)
    return None


def _is_replaced(stopped: Sends, other: Sends) -> bool:
    if other.last_ms <= stopped.last_ms:
        return False
    return other.is_relay if stopped.is_relay else other.since_ms >= stopped.last_ms - _OVERLAP_MS


def _find_stop(sends: Sends, others: Iterable[Sends], now_ms: int, known_ms: int) -> Finding | None:
    """`known_ms` is for how long all nodes have recorded every producer."""
    life_ms = sends.last_ms - sends.since_ms
    silence_ms = now_ms - sends.last_ms
    if life_ms < _LIFE_MS_MIN or silence_ms < SILENCE_MS_MIN:
        return None
    gaps = [later - earlier for earlier, later in pairwise(sends.times)]
    if (period_ms := _period_ms(gaps)) is not None:
        due_ms = _MISSED_PERIODS * period_ms
        rhythm = f"every {format_duration(period_ms)}"
    elif sends.is_relay and len(sends.times) >= _RELAY_SENDS_MIN:
        due_ms = _MISSED_GAPS * sum(gaps) // len(gaps)
        rhythm = f"at least every {format_duration(max(gaps))}"
    else:
        return None
    # A pause from which the producer has come back before, such as a night, is not reported again.
    due_ms = max(due_ms, SILENCE_MS_MIN, sends.longest_gap_ms * 3 // 2)
    if known_ms < due_ms or not 0 <= silence_ms - due_ms < min(max(life_ms, _SHOWN_MS_MIN), _SHOWN_MS_MAX):
        return None
    if any(_is_replaced(sends, other) for other in others):
        return None
    return make_finding(
        "stopped-producer",
        sends.queue,
        sends.last_ms,
        queue=identifiers.queue_name(sends.queue),
        producer=f"The {'outbox relay' if sends.is_relay else 'producer'} `{sends.worker}`",
        rhythm=rhythm,
        since=format_time(sends.last_ms, now_ms),
        advice=_RELAY_ADVICE if sends.is_relay else _TIMER_ADVICE,
    )
