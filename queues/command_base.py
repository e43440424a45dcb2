"""The common parts of all commands: how they are declared, applied, refused and answered.

A module declares a command as a subclass of `QueueCommand`, its reply as a subclass of `Reply`, and a handler with
`applies`. `commands` and `replies` collect them.

Commands are stored in log entries, as msgpack arrays that begin with the command's tag. Once a command was released, a
change of its meaning or fields needs a new command. A command contains everything that the leader decided, and the API
has validated its sizes, limits and names. The tables keep replies for repeated requests, so a released reply never gets
another field either.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, reduce
from operator import or_
from typing import Any, ClassVar, NamedTuple, TypeVar

import msgspec

from raftq.queues import queue_store
from raftq.queues.records import QueueRecord
from raftq.queues.state import State
from raftq.replication.commands import UnknownCommand
from raftq.replication.state_machine import Meta

#: Why a command is refused that the machine version does not have yet. The API refuses it before it is in the log.
TOO_EARLY = "every node of the cluster must run this version first"


class QueueCommand(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """The parent of all commands, except those of the engine."""

    #: The first machine version that has the command. Nodes with older code would stop at it.
    since: ClassVar[int] = 1
    #: Name of the feature that needs that version, in the plural. Empty: until then, the command that this one extends
    #: is proposed instead.
    feature_name: ClassVar[str] = ""
    #: The command whose requests this one may repeat: the first attempt was perhaps made before an upgrade.
    retry_of: ClassVar[type[QueueCommand] | None] = None

    def needs_disk_space(self) -> bool:
        """Return whether the command adds messages or large results. A node without enough disk space refuses these."""
        return False

    @classmethod
    def request_tag(cls) -> int:
        """Return the tag under which requests of the command are stored."""
        return (cls.retry_of or cls).__struct_config__.tag  # type: ignore[return-value]

    def request_scope(self, state: State) -> tuple[int, str] | None:
        """Return the number under which the command's request is stored, and its id there.

        None: the command names something that does not exist. Only for commands with a `request`."""
        request, key = self.request, self.queue  # type: ignore[attr-defined]
        name = state.partitioned.get(key)
        if name is None:
            queue = state.queues.get(key)
            return None if queue is None else (queue.ids_number, request.id)
        # A client's request to settle can become several commands, one for each partition.
        number = getattr(self, "queue_number", None)
        return name.number, request.id if number is None else f"{number}\0{request.id}"


class RequestKey(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """Identifies a request that clients may retry.

    Retries get the first reply, which is kept for `keep_ms` of wall time.
    """

    id: str
    keep_ms: int


class Reply(msgspec.Struct, array_like=True, gc=False):
    """The parent of all replies. They are plain values: a refused command gets `Refused`, not an exception."""

    def has_effect(self) -> bool:
        """Return whether the command has changed anything. Otherwise a repeated request tries it again."""
        return True


class Refused(Reply, tag=0):
    """The command had no effect.

    `reason` is a stable word, for example unknown_queue, too_many_queues, full, too_large, leased or not_empty.
    `invalid` stands for input that the API should have rejected.
    """

    reason: str
    detail: str = ""
    #: The queue concerned, if it is not the command's own.
    queue: str = ""

    def has_effect(self) -> bool:
        return False


class QueueReady(msgspec.Struct, gc=False):
    """Effect: the queue has more ready messages than before, or some that only a `LeaseGroups` can lease.

    Only the leader carries out effects, and an effect may be lost or repeated."""

    queue: str
    ready: int


Effect = QueueReady
Handler = Callable[[State, Meta, Any], tuple[Any, list[Effect]]]
Weight = Callable[[State, Any], int]


class HandlerSpec(NamedTuple):
    """How the state machine applies a command."""

    handler: Handler
    #: The estimated work. The leader limits the work of one log entry by it. 1 is a small enqueue or ack: about 20 µs.
    weight: Weight | int
    #: Whether the handler also takes names that stand for several queues, see `features.partitions`.
    accepts_partitioned: bool


HANDLER_SPECS: dict[type[Any], HandlerSpec] = {}
#: The handlers for queues without partitions. They refuse a command that the machine version does not have.
HANDLERS: dict[type[Any], Handler] = {}

H = TypeVar("H", bound=Callable[..., Any])


def handles(*kinds: type[Any], weight: Weight | int = 32, accepts_partitioned: bool = False) -> Callable[[H], H]:
    """Declare the handler of these commands."""

    def declare(handler: H) -> H:
        for kind in kinds:
            HANDLER_SPECS[kind] = HandlerSpec(handler, weight, accepts_partitioned)
            HANDLERS[kind] = _with_version_check(kind, handler) if getattr(kind, "since", 1) > 1 else handler
        return handler

    return declare


def _with_version_check(kind: type[Any], handler: Handler) -> Handler:
    """Return a handler that refuses the command while the machine version does not have it."""
    # A queue that does not exist is refused first, unless the command may create it. To look for it also writes its
    # new messages: nodes of released versions do the same, and have the same tables.
    fields = kind.__struct_fields__
    needs_queue = "queue" in fields and not {"create", "auto_create"}.intersection(fields)

    def checked(state: State, meta: Meta, command: Any) -> tuple[Any, list[Effect]]:
        if state.cluster.version >= kind.since:
            return handler(state, meta, command)
        if needs_queue and state.queues.get_flushed(command.queue) is None:
            return unknown_queue(command.queue), []
        return Refused("conflict", TOO_EARLY), []

    return checked


def union_of_subclasses(parent: type[Any]) -> Any:
    """Return the union of all structs that extend `parent`. Two equal tags raise TypeError when it is decoded."""
    return reduce(or_, tagged_subclasses(parent))


def tagged_subclasses(parent: type[Any]) -> list[type[Any]]:
    """Return all structs with a tag that extend `parent`."""
    found = [kind for child in parent.__subclasses__() for kind in (child, *tagged_subclasses(child))]
    return [kind for kind in found if kind.__struct_config__.tag is not None]


@cache
def _reply_decoder() -> msgspec.msgpack.Decoder[Reply]:
    return msgspec.msgpack.Decoder(union_of_subclasses(Reply))


def decode_reply(data: bytes | msgspec.Raw) -> Reply:
    return _reply_decoder().decode(data)


def ready_effects(state: State, queue: QueueRecord, before: int) -> list[Effect]:
    """Return the effect of a command that found `before` leasable messages. A paused queue has no effect."""
    hooks = state.hooks
    if hooks.pending_flush:
        hooks.flush()
    ready = queue.leasable
    if ready <= before or queue.settings.paused:
        return []
    for feature in hooks.by_queue[queue.number]:
        ready = feature.leasable_count(queue, ready)
    return [QueueReady(queue.key, ready)] if ready else []


def unknown_queue(key: str) -> Refused:
    return Refused("unknown_queue", f"there is no queue {key}")


def too_many_queues() -> Refused:
    return Refused("too_many_queues", f"there are {queue_store.QUEUES_MAX} queues already: delete some")


def unknown_version(version: int, version_max: int) -> UnknownCommand:
    return UnknownCommand(
        f"the cluster runs machine version {version}, this node knows {version_max} at most. Upgrade this node; "
        "nothing was skipped or lost"
    )
