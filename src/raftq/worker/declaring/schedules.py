"""The schedules that a worker declares with `Worker.schedule`, and defines at its start and in each new cluster.

Invariant: nothing is deleted, and a schedule whose times are unchanged keeps its next tick. So no restart or rolling
deployment can skip or double a tick, and a worker of an older release cannot remove what a newer one has declared.
"""

import asyncio
import sys
from collections.abc import Callable, Container, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import structs

from raftq.client import internals
from raftq.client.client import AsyncClient
from raftq.client.consuming.delivery import Delivery
from raftq.client.errors import Busy, Forbidden, NotFound, OutcomeUnknown, Refused, Unavailable, is_foreign
from raftq.client.log import Log, RateLimitedLog
from raftq.client.models import NextMessage
from raftq.client.settings import Schedule, ScheduleState
from raftq.client.validation import queue_name
from raftq.client.values.writing import encode_hook
from raftq.common import cron_syntax
from raftq.requests import ID_BYTES_MAX, SCHEDULE_FILE_ATTRIBUTE, DedupUntil, GenericSchedule
from raftq.worker.enqueuing.method_objects import target_of
from raftq.worker.enqueuing.worker_client import WorkerClient
from raftq.worker.failures import queue_setup
from raftq.worker.handler_function import ScheduledFunction
from raftq.worker.task_function import TaskFunction
from raftq.worker.task_job import definition_of
from raftq.worker.threads.thread_pool import name_of

#: The attribute of a declared schedule's message.
MARK: Final = "raftq_declared"
#: How often a worker looks whether its client has changed to another cluster. That sends no request.
CLUSTER_CHECK_SECONDS = 1.0

_log = Log("raftq.worker")
_repeated_log = RateLimitedLog(_log)


class _Declaration(NamedTuple):
    function: Any
    queue: str
    #: The fields of a `Schedule`, except for the message and its queue.
    fields: Mapping[str, Any]
    #: The message is built late, because its `kind` depends on the handlers that are registered later.
    build_message: Callable[..., NextMessage]

    def schedule(self) -> Schedule:
        return Schedule(message=self.build_message(attributes={MARK: True}), **self.fields)


class DeclaredSchedules:
    def __init__(self, worker_client: WorkerClient) -> None:
        self._worker_client = worker_client
        self._declarations: dict[str, _Declaration] = {}
        #: The cluster that the client had when `define` last began.
        self._cluster: object = None

    def decorator[S: ScheduledFunction](
        self, name: str, fields: Mapping[str, Any], body: Any, dedup_until: DedupUntil | None, group: str | None
    ) -> Callable[[S], S]:
        """Validate the arguments of `Worker.schedule`, and return its decorator."""
        if callable(name):
            raise TypeError(f'name the schedule: write @worker.schedule("nightly", cron=...) above {name_of(name)}')
        name = queue_name(name)
        _check_fields(fields)
        if dedup_until not in (None, "done", "leased"):
            raise ValueError(f'dedup_until must be "done" or "leased", not {dedup_until!r}')
        if group is not None and not (isinstance(group, str) and 0 < len(group.encode()) <= ID_BYTES_MAX):
            raise ValueError(f"group must be text of 1 to {ID_BYTES_MAX} bytes, not {group!r}")
        of_group = {} if group is None else {"group": group}

        def declare(function: S) -> S:
            queue, build_message = self._messages_of(function, body, of_group)
            earlier = self._declarations.get(name)
            if earlier is not None and not _is_redefined_in_notebook(earlier.function, function):
                raise ValueError(f"the worker already declares the schedule {name}: choose another name")

            declaration = _Declaration(function, queue, fields, partial(build_message, dedup_until=dedup_until))
            declaration.schedule()  # raises if the body does not fit
            self._declarations[name] = declaration
            return function

        return declare

    def _messages_of(
        self, function: Any, body: Any, options: Mapping[str, Any]
    ) -> tuple[str, Callable[..., NextMessage]]:
        """Return the queue of a task or a handler, and a function that builds its message from further options."""
        if isinstance(function, TaskFunction) and definition_of(function).client is self._worker_client:
            arguments = {} if body is msgspec.UNSET else body
            return function.queue, partial(definition_of(function).message_of_schedule, arguments, **options)

        target = target_of(function)
        if target is not None and target.recipient is self._worker_client:
            return target.queue, partial(target.message, target.message(body, **options).body, **options)
        raise TypeError(
            f"{name_of(function)} is no handler of one queue of this worker: write @worker.schedule directly above "
            "its @worker.task, or its innermost @worker.handler"
        )

    async def define(self, client: AsyncClient, queues: Container[str]) -> None:
        """Define the schedules that send to these queues, and wait for the cluster. Raises ValueError or Refused."""
        self._cluster = internals.cluster_of(client)
        has_codec = self._worker_client.codec is not None
        for name, declaration in self._declarations.items():
            if declaration.queue in queues:
                await _define_with_retries(client, name, declaration.schedule(), has_codec=has_codec)

    async def define_in_new_clusters(self, client: AsyncClient, queues: Container[str]) -> None:
        """Repeat `define` whenever the client follows its URLs to a cluster, which may lack the schedules.

        Returns only with an error, which ends the worker as it would at its start.
        """
        if not self._declarations:
            await asyncio.Event().wait()

        while True:
            await asyncio.sleep(CLUSTER_CHECK_SECONDS)
            if internals.cluster_of(client) is not self._cluster:
                await self.define(client, queues)

    def is_undeclared(self, name: object, attributes: Mapping[str, Any]) -> bool:
        """Return whether a schedule whose message has these attributes came from a decorator that this worker lacks."""
        return MARK in attributes and SCHEDULE_FILE_ATTRIBUTE not in attributes and name not in self._declarations

    def warn_if_undeclared(self, delivery: Delivery, client: AsyncClient) -> None:
        name = delivery.attributes.get("schedule")
        if name and delivery.dead_letter is None and self.is_undeclared(name, delivery.attributes):
            _log.warning_once(describe_undeclared(str(name), client))


def describe_undeclared(name: str, client: AsyncClient) -> str:
    return (
        f"the schedule {name} was defined by @worker.schedule, but this worker does not declare it. Unless a newer "
        f"release or another worker does, delete it: {_delete_command(name, client)}"
    )


def _delete_command(name: str, client: AsyncClient) -> str:
    namespace = f" --namespace {client.namespace}" if client.namespace else ""
    return f"raftq schedules delete{namespace} {name}"


def _is_redefined_in_notebook(earlier: Any, function: Any) -> bool:
    is_interactive = getattr(function, "__module__", None) == "__main__" and not hasattr(
        sys.modules["__main__"], "__file__"
    )
    return is_interactive and earlier is not function and name_of(earlier) == name_of(function)


def _check_fields(fields: Mapping[str, Any]) -> None:
    """Make the node's checks, as far as this installation can. Raises TypeError or ValueError."""
    try:
        checked = msgspec.convert({**fields, "message": None}, GenericSchedule[None])
    except msgspec.ValidationError as error:
        raise ValueError(f"an option of the schedule is invalid: {error}") from None
    if (checked.cron is None) == (checked.interval_seconds is None):
        raise ValueError("a schedule needs either cron or interval_seconds")
    if checked.cron is None:
        if checked.time_zone is not None:
            raise ValueError("time_zone is only for cron: leave it out with interval_seconds")
        return

    with suppress(ImportError):  # without the extra `server`, the node checks the values of the fields
        cron_syntax.check_values(checked.cron)
    if checked.time_zone is not None and _has_time_zones():
        cron_syntax.check_zone(checked.time_zone)


def _has_time_zones() -> bool:
    """A minimal system has no database of time zones."""
    with suppress(ValueError):
        return bool(cron_syntax.load_zone("Europe/Berlin"))
    return False


async def _define_with_retries(client: AsyncClient, name: str, wanted: Schedule, *, has_codec: bool) -> None:
    while True:
        try:
            await _define(client, name, wanted, has_codec=has_codec)
        except (Unavailable, OutcomeUnknown, Refused) as error:
            is_from_proxy = is_foreign(error) and internals.has_reached_node(client)
            if isinstance(error, Refused) and not isinstance(error, Busy) and not is_from_proxy:
                raise _explained(error, name, wanted) from None
            _repeated_log.warning(f"cannot define the schedule {name}, retrying", str(error))
            await asyncio.sleep(queue_setup.PAUSE_SECONDS)
        else:
            return


def _explained(error: Refused, name: str, wanted: Schedule) -> Refused:
    detail = f"cannot define the schedule {name}: {error.detail or error.title}"
    if isinstance(error, Forbidden):
        detail = (
            f"the worker's token may not define the schedule {name}. It needs `admin` on {name}, and `produce` on "
            f"{wanted.queue}. While the schedule is unchanged and no codec is used, `read` on {name} is enough"
        )
    return type(error)(error.status, error.fields | {"detail": detail})


async def _define(client: AsyncClient, name: str, wanted: Schedule, *, has_codec: bool) -> None:
    try:
        stored = await client.schedule(name)
    except NotFound as error:
        if is_foreign(error):
            raise
        await client.define_schedule(name, wanted)
        _log.info("defined the schedule %s", name)
        return

    if stored["queue"] != wanted.queue:
        target = f"the queue {stored['queue']}" if stored["queue"] else f"the topic {stored['topic']}"
        raise ValueError(
            f"the schedule {name} sends to {target}, and not to {wanted.queue}, so it may belong to another "
            f"application: choose another name, or delete it with {_delete_command(name, client)}"
        )

    attributes: Any = stored["message"].get("attributes") or {}
    if owner := attributes.get(SCHEDULE_FILE_ATTRIBUTE):
        _log.warning("@worker.schedule leaves %s alone, because it belongs to the `raftq apply` file %r", name, owner)
        return

    changes = _differences(stored, wanted)
    # A decoded body does not tell which key has encrypted it, or whether any has.
    if changes or has_codec:
        # A pause that was part of the stored definition would end if the new definition lacked it.
        await client.define_schedule(name, structs.replace(wanted, paused=stored["paused"]))
    if changes:
        _log.info("changed the schedule %s: %s", name, ", ".join(changes))


def _differences(stored: ScheduleState, wanted: Schedule) -> list[str]:
    """Return the names of the fields that differ."""
    message = wanted.message
    stored_message = stored["message"]
    cron = wanted.cron and cron_syntax.standard_form(wanted.cron)
    pairs = {
        "cron": (stored["cron"], cron),
        "time_zone": (stored["time_zone"], cron and (wanted.time_zone or "UTC")),
        "interval_seconds": (_milliseconds(stored["interval_seconds"]), _milliseconds(wanted.interval_seconds)),
        "missed": (stored["missed"], wanted.missed),
        "repeat": (stored.get("repeat"), wanted.repeat),
        "body": (_comparable(stored_message.get("body")), _comparable(message.body)),
        "attributes": (stored_message.get("attributes"), dict(message.attributes or {})),
        "priority": (stored_message.get("priority"), message.priority),
    }
    for option in ("dedup_until", "group", "delay_seconds", "replace_key"):
        pairs[option] = stored_message.get(option), getattr(message, option)
    return [field for field, (before, after) in pairs.items() if before != after]


def _milliseconds(seconds: float | None) -> int | None:
    return None if seconds is None else round(seconds * 1000)


def _comparable(body: Any) -> tuple[bool, bytes]:
    """Nodes store bytes or JSON, so a dataclass equals its stored form, and 1 differs from True."""
    plain = msgspec.json.decode(msgspec.json.encode(body, enc_hook=encode_hook))
    return isinstance(body, bytes), msgspec.json.encode(plain, order="sorted")
