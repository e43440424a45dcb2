"""Base classes and helpers for commands: how they are declared, handled, refused and replied to.

A module declares a command as a subclass of `QueueCommand`, its reply as a subclass of `Reply`, and a handler with
`handles`. The modules `commands` and `replies` re-export them all.

Commands are stored in log entries, as msgpack arrays that begin with the command's tag. Once a command is released, a
change of its meaning or fields needs a new command. A command contains everything that the leader decided, and the API
has validated its sizes, limits and names. Replies are stored in the reply cache for retried requests, so a released
reply never gets another field either.
"""

from collections.abc import Callable
from functools import cache, reduce
from hashlib import blake2b
from operator import or_
from typing import Any, ClassVar, NamedTuple

import msgspec

from raftq.queues import queue_store
from raftq.queues.records import QueueRecord
from raftq.queues.state import State
from raftq.replication.commands import UnknownCommand
from raftq.replication.state_machine import Meta

#: Refusal text for a command that needs a newer machine version. Normally the API refuses such a command before it
#: reaches the log.
TOO_EARLY = "every node of the cluster must run this version first"


class QueueCommand(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """Base class of all commands, except the control commands of the replication engine."""

    #: The first machine version that supports the command. Nodes with older code would stop when they apply it.
    since: ClassVar[int] = 1
    #: Name of the feature that needs version `since`, in the plural, for the error message. If empty, the command's
    #: `fallback` is proposed instead until the cluster is upgraded.
    feature_name: ClassVar[str] = ""
    #: The older command type that this one replaces. Both cache their replies under the same key, so that a retry is
    #: recognized even if its first attempt was made with the older command, before an upgrade.
    retry_of: ClassVar[type[QueueCommand] | None] = None
    #: Whether the command also runs if the queue, topic or schedule that it addresses is quarantined.
    passes_quarantine: ClassVar[bool] = False

    def needs_disk_space(self) -> bool:
        """Return whether the command adds messages or large results.

        A node that is low on disk space refuses such commands.
        """
        return False

    def fallback(self) -> QueueCommand:
        """Return the older command that is proposed instead until the cluster supports this one."""
        base: Any = type(self).__base__
        older: QueueCommand = base(*[getattr(self, name) for name in base.__struct_fields__])
        return older

    @classmethod
    @cache
    def request_tag(cls) -> int:
        """Return the tag under which replies to this command are stored in the reply cache."""
        return (cls.retry_of or cls).__struct_config__.tag  # type: ignore[return-value]

    def request_subject(self, reply: Any) -> object:  # noqa: ARG002
        """Return the signal, receipts or messages that `reply` would be about. None: only the request id counts.

        A retry must have the same subject, so leave out bodies, values and durations. The reply cache stores a hash of
        the encoded subject, so its form never changes.
        """
        return None

    def request_scope(self, state: State) -> tuple[int, str] | None:
        """Return (queue number, request id) under which the command's reply is cached.

        Return None if the command's target does not exist. Only for commands with a `request` field.
        """
        request = self.request  # type: ignore[attr-defined]
        key = self.queue  # type: ignore[attr-defined]
        if key not in state.partitioned:
            queue = state.queues.get(key)
            return None if queue is None else (queue.ids_number, request.id)
        # On a partitioned queue, one ack or nack request can become several commands, one for each partition. Prefix
        # the request id with the partition's queue number, so that these commands do not count as retries of each
        # other.
        number = getattr(self, "queue_number", None)
        return state.partitioned[key].number, request.id if number is None else f"{number}\0{request.id}"


class RequestKey(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """The idempotency key of a request that clients may retry.

    Retries get the first reply, which is cached for `keep_ms` of wall time.
    """

    id: str
    keep_ms: int


def scope_by_name(request: RequestKey | None, name: str) -> tuple[int, str] | None:
    """Return a `request_scope` that outlives the command's target. A hash of the name keeps the key short."""
    return None if request is None else (0, f"{blake2b(name.encode(), digest_size=8).hexdigest()}\0{request.id}")


class Reply(msgspec.Struct, array_like=True, gc=False):
    """Base class of all replies. Replies are plain values: a refused command returns `Refused` and does not raise."""

    def has_effect(self) -> bool:
        """Return whether the command changed anything.

        If not, the reply is not cached, and a retry runs the command again.
        """
        return True


class Refused(Reply, tag=0):
    """The reply to a command that was refused and had no effect.

    `reason` is a stable error code, for example unknown_queue, too_many_queues, full, too_large, leased or not_empty.
    `invalid` stands for input that the API should have refused.
    """

    reason: str
    detail: str = ""
    #: The queue that caused the refusal, if it is not the queue named in the command.
    queue: str = ""

    def has_effect(self) -> bool:
        return False


class QueueReady(msgspec.Struct, gc=False):
    """A notification that wakes the long polls of a queue, returned as an effect of a command.

    It means that the queue has more ready messages than before, or has messages that only a `LeaseGroups` command can
    lease. Only the leader acts on effects, and an effect may be lost or repeated.
    """

    queue: str
    ready: int


Effect = QueueReady
Handler = Callable[[State, Meta, Any], tuple[Any, list[Effect]]]
Weight = Callable[[State, Any], int]


class HandlerSpec(NamedTuple):
    """The handler of a command type, and what the state machine needs to know to call it."""

    handler: Handler
    #: Estimated cost of applying the command. The leader uses it to limit the work in one log entry. A weight of 1 is a
    #: small enqueue or ack: about 20 µs.
    weight: Weight | int
    #: Whether the handler itself supports the name of a partitioned queue, see `features.partitions`.
    accepts_partitioned: bool


HANDLER_SPECS: dict[type[Any], HandlerSpec] = {}
#: Command type -> its handler for unpartitioned queues. Each handler refuses its command while the machine version is
#: too low.
HANDLERS: dict[type[Any], Handler] = {}


def handles[H: Callable[..., Any]](
    *kinds: type[Any], weight: Weight | int = 32, accepts_partitioned: bool = False
) -> Callable[[H], H]:
    """Decorator that registers a function as the handler of these command types."""

    def declare(handler: H) -> H:
        for kind in kinds:
            HANDLER_SPECS[kind] = HandlerSpec(handler, weight, accepts_partitioned)
            HANDLERS[kind] = _with_version_check(kind, handler) if getattr(kind, "since", 1) > 1 else handler
        return handler

    return declare


def _with_version_check(kind: type[Any], handler: Handler) -> Handler:
    """Wrap a handler so that it refuses the command until the cluster's machine version supports it."""
    # When refusing, report `unknown_queue` rather than the version if the queue is missing, unless the command may
    # create the queue. Looking the queue up also writes its buffered messages to the tables. Released versions do that
    # lookup too, so it must stay for the tables of all nodes to be identical.
    fields = kind.__struct_fields__
    needs_queue = "queue" in fields and not {"create", "auto_create"}.intersection(fields)
    since = kind.since

    def checked(state: State, meta: Meta, command: Any) -> tuple[Any, list[Effect]]:
        if state.cluster.version >= since:
            return handler(state, meta, command)
        if needs_queue and state.queues.get_flushed(command.queue) is None:
            return unknown_queue(command.queue), []
        return Refused("conflict", TOO_EARLY), []

    return checked


def union_of_subclasses(parent: type[Any]) -> Any:
    """Return the union type of all tagged structs that extend `parent`.

    Decoding it raises TypeError if two tags are equal.
    """
    return reduce(or_, tagged_subclasses(parent))


def tagged_subclasses(parent: type[Any]) -> list[type[Any]]:
    """Return all direct and indirect subclasses of `parent` that have a tag."""
    found = [kind for child in parent.__subclasses__() for kind in (child, *tagged_subclasses(child))]
    return [kind for kind in found if kind.__struct_config__.tag is not None]


@cache
def _reply_decoder() -> msgspec.msgpack.Decoder[Reply]:
    return msgspec.msgpack.Decoder(union_of_subclasses(Reply))


def decode_reply(data: bytes | msgspec.Raw) -> Reply:
    return _reply_decoder().decode(data)


def ready_effects(state: State, queue: QueueRecord, before: int) -> list[Effect]:
    """Return the effect that wakes long polls, if the queue now has more than `before` leasable messages and is not
    paused.
    """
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


def no_queue_numbers() -> Refused:
    detail = "the cluster has used up its 4 billion numbers for new queues, topics and purges: move to a new cluster"
    return Refused("no_queue_numbers", detail)


def too_many_queues(state: State) -> Refused:
    if not state.queues.has_numbers(queue_store.QUEUES_MAX):
        return no_queue_numbers()
    return Refused("too_many_queues", f"there are {queue_store.QUEUES_MAX} queues already: delete some")


def unknown_version(version: int, version_max: int) -> UnknownCommand:
    return UnknownCommand(
        f"the cluster runs machine version {version}, this node knows {version_max} at most. Upgrade this node; "
        "nothing was skipped or lost"
    )
