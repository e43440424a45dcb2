"""Gives a handler's queue the settings that the handler needs, if they are unset: a dead-letter queue and
`result_seconds`.

A worker raises `max_failures` and `result_seconds` until anyone else names them, and lowers neither. Settings that an
operator has chosen are never overwritten. If they differ from the handler's options, a warning is logged.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Literal, Protocol

from raftq.client import internals
from raftq.client.client import AsyncClient
from raftq.client.errors import NotFound, OutcomeUnknown, Refused, Unavailable, is_foreign
from raftq.client.log import Log
from raftq.client.settings import QueueState
from raftq.requests import PERIOD_SECONDS_MAX
from raftq.worker.failures.decision import Retries

#: Default `max_failures` of a queue with a dead-letter queue.
FAILURES_MAX = 20
#: Number of attempts beyond a handler's `retries`. A message whose last lease expired may have crashed its worker, so
#: it gets one more attempt with no other job running.
EXTRA_ATTEMPTS = 1
#: The largest `max_failures` that a node accepts.
_FAILURES_LIMIT_MAX = (1 << 53) - 1
#: Delay between retries while no node responds.
PAUSE_SECONDS = 1.0
#: How often a worker repeats a request of its setup that a proxy refuses.
_PROXY_REFUSALS_MAX = 10

_log = Log("raftq.worker")


class QueueHandler(Protocol):
    """The part of `Handler` that says what it needs of its queue."""

    name: str
    retries: Retries
    most_retries: int | None
    dead_letter_queue: str | None
    result_seconds: float | None
    fallback_options: frozenset[str]


async def set_up(client: AsyncClient, queue: str, handlers: Sequence[QueueHandler]) -> set[str]:
    """Set the queue up for the most demanding of its handlers, and return the settings that are now in place."""
    retries = most_retries(handlers)
    for handler in handlers:
        handler.most_retries = retries
        if (handler.retries.maximum or 0) > (retries or 0):
            _log.warning(
                "retries=%d of %s does not raise the max_failures of %s, because the handlers that have no `retries` "
                "would then be retried forever too: set `retries` for each, or for the Worker",
                handler.retries.maximum,
                handler.name,
                queue,
            )

    settings = set[str]()
    fallbacks = frozenset.intersection(*(handler.fallback_options for handler in handlers))
    for dead in dict.fromkeys(handler.dead_letter_queue for handler in handlers):
        if dead is not None and await ensure_dead_letter_queue(client, queue, dead, retries, fallbacks):
            settings.add("dead_letter_queue")

    seconds = max((each.result_seconds for each in handlers if each.result_seconds is not None), default=None)
    if seconds is not None and await ensure_result_retention(client, queue, seconds):
        settings.add("result_seconds")
    return settings


def most_retries(handlers: Iterable[QueueHandler]) -> int | None:
    """Return the retries that the queue must allow. "Forever" counts only if no handler relies on the queue's limit."""
    wishes = [each.retries.maximum for each in handlers]
    limit = _FAILURES_LIMIT_MAX if None in wishes else math.inf
    return max((wish for wish in wishes if wish is not None and wish < limit), default=None)


async def ensure_dead_letter_queue(
    client: AsyncClient, queue: str, dead: str, retries: int | None, fallbacks: Collection[str] = ()
) -> str | None:
    """Make `dead` the dead-letter queue of `queue`, unless it already has one. Creates both queues if they are missing.

    Returns the dead-letter queue that `queue` has afterwards, or None if a node refused the change. Retries until a
    node responds, and never raises.

    retries: the queue must allow at least this many failures.
    fallbacks: see `Handler.fallback_options`.
    """
    command = command_for(client, queue, dead_letter_settings(dead, retries))
    state = await _with_retries(
        f"make {dead} the dead-letter queue of {queue}",
        lambda: _set_dead_letter_queue(client, queue, dead, retries),
        f" To set it, run: {command}",
    )
    if state is None:
        return None

    _warn_of_differences(
        state,
        None if "dead_letter_queue" in fallbacks else dead,
        None if "retries" in fallbacks else retries,
        f"to change that: {settings_command(client, queue)}",
    )
    return state["dead_letter_queue"]


async def ensure_result_retention(client: AsyncClient, queue: str, seconds: float) -> bool:
    """Set or raise the queue's `result_seconds`, if a worker may. Return whether the queue now stores results."""
    allowed_seconds = min(max(seconds, 1), PERIOD_SECONDS_MAX)
    if allowed_seconds != seconds:
        _log.warning("%s gets result_seconds=%.12g, since no queue allows %.12g", queue, allowed_seconds, seconds)

    command = command_for(client, queue, {"result_seconds": f"{allowed_seconds:.12g}"})
    state = await _with_retries(
        f"keep the results of {queue}",
        lambda: _set_result_retention(client, queue, allowed_seconds),
        f" To keep them, run: {command}",
    )
    return state is not None


async def _set_result_retention(client: AsyncClient, queue: str, seconds: float) -> QueueState:
    try:
        state = await client.queue_settings(queue)
    except NotFound:
        state = await internals.define_if_missing(client, queue, {})
    if _has_result_seconds(state, seconds):
        return state

    raisable = await internals.raisable_limits(client, queue)
    actual = state.get("result_seconds")
    if actual is None:
        state = await internals.raise_limits(client, queue, {"result_seconds": seconds})
    elif "result_seconds" in raisable and actual < seconds:
        state = await _raise_limit(client, state, "result_seconds", seconds, logging.WARNING)

    actual = state.get("result_seconds") or 0
    is_from_another_release = "result_seconds" in raisable and actual > seconds
    if not _has_result_seconds(state, seconds) and not is_from_another_release:
        _log.warning(
            "the result_seconds of %s is %.12g, not %.12g; to change that: %s --result-seconds %.12g",
            queue,
            actual,
            seconds,
            settings_command(client, queue),
            seconds,
        )
    return state


def _has_result_seconds(state: QueueState, seconds: float) -> bool:
    return math.isclose(state.get("result_seconds") or 0, seconds, abs_tol=0.001)  # nodes store milliseconds


async def _raise_limit(
    client: AsyncClient, state: QueueState, name: Literal["max_failures", "result_seconds"], value: float, level: int
) -> QueueState:
    """Raise a limit, if the node allows it and no operator is faster. Return the queue's settings afterwards."""
    queue = state["name"]
    try:
        after = await internals.raise_limits(client, queue, {name: value})
    except Refused as error:  # as without `admin`, or for a single partition
        if is_foreign(error):
            raise
        return state  # the caller warns of the difference

    old = state.get(name) or 0
    new = after.get(name) or 0
    if new > old:
        command = command_for(client, queue, {name: f"{old:.16g}"})
        text = "raised the %s of %s from %.16g to %.16g; to restore it, and keep workers from raising it: %s"
        _log.log(level, text, name, queue, old, new, command)
    return after


async def lacks_settings(client: AsyncClient, queue: str, settings: Collection[str]) -> bool:
    """Return whether the queue exists and at least one of these settings is unset."""
    state = await _with_retries(f"read the settings of {queue}", lambda: client.queue_settings(queue))
    return state is not None and any(state.get(name) is None for name in settings)


async def _with_retries(what: str, request: Callable[[], Awaitable[QueueState]], advice: str = "") -> QueueState | None:
    """Retry `request` until a node responds. Return None if a node refuses it, or if a proxy keeps doing so."""
    last_error = ""
    proxy_refusals = 0
    while True:
        try:
            return await request()
        except (Unavailable, OutcomeUnknown, Refused) as error:
            if not isinstance(error, Unavailable | OutcomeUnknown):
                proxy_refusals += 1
                if not is_foreign(error) or proxy_refusals > _PROXY_REFUSALS_MAX:
                    _log.warning("cannot %s: %s%s", what, error, advice)
                    return None
            if str(error) != last_error:
                last_error = str(error)
                _log.warning("cannot %s, retrying: %s", what, error)
            await asyncio.sleep(PAUSE_SECONDS)


def settings_command(client: AsyncClient, queue: str) -> str:
    """Return the start of the CLI command that changes the queue's settings, for use in log messages."""
    return f"raftq queues set {f'--namespace {client.namespace} ' if client.namespace else ''}{queue}"


def command_for(client: AsyncClient, queue: str, settings: Mapping[str, Any]) -> str:
    """Return the CLI command that gives the queue these settings."""
    flags = (f"--{name.replace('_', '-')} {value}" for name, value in settings.items())
    return " ".join([settings_command(client, queue), *flags])


def dead_letter_settings(dead: str, retries: int | None) -> dict[str, Any]:
    """Return the settings that a handler wants for a queue without a dead-letter queue."""
    wanted: dict[str, Any] = {"dead_letter_queue": dead}
    if retries is not None and retries + EXTRA_ATTEMPTS >= FAILURES_MAX:
        wanted["max_failures"] = min(retries + 1 + EXTRA_ATTEMPTS, _FAILURES_LIMIT_MAX)
    return wanted


async def _set_dead_letter_queue(client: AsyncClient, queue: str, dead: str, retries: int | None) -> QueueState:
    """Set the dead-letter queue if the queue has none, and return the queue's settings after the change."""
    wanted = dead_letter_settings(dead, retries)
    failures = wanted.pop("max_failures", 0)  # a definition would take the limit from later workers
    raisable = await internals.raisable_limits(client, queue) if failures else []

    level = logging.WARNING
    try:
        state = await client.queue_settings(queue)
    except NotFound:
        state = await internals.define_if_missing(client, queue, wanted)
        level = logging.INFO
    if state["dead_letter_queue"] is None:
        # A queue that has never delivered a message may just have been created by its first enqueue, before any worker
        # could set it up. Its missing dead-letter queue is then logged as info, not as a warning.
        is_new = not (await client.stats(queue))["totals"]["delivered"]
        state = await client.change_queue(queue, wanted)
        level = logging.INFO if is_new else logging.WARNING
        _log.log(level, "%s had no dead_letter_queue: its dead letters now go to the queue %s", queue, dead)

    if "max_failures" in raisable and (state["max_failures"] or 0) < failures:
        return await _raise_limit(client, state, "max_failures", failures, level)
    return state


def _warn_of_differences(state: QueueState, dead: str | None, retries: int | None, change: str) -> None:
    queue = state["name"]
    actual = state["dead_letter_queue"]
    max_failures = state["max_failures"]
    if dead not in (None, actual):
        _log.warning(
            "the dead-letter queue of %s is %s, not %s; %s --dead-letter-queue %s", queue, actual, dead, change, dead
        )
    if retries is not None and max_failures is not None and max_failures < min(retries + 1, _FAILURES_LIMIT_MAX):
        _log.warning(
            "%s allows %d failures, too few for %d retries; %s --max-failures %d",
            queue,
            max_failures,
            retries,
            change,
            retries + 1,
        )
