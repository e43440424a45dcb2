"""A plan, its text, and the requests that carry out its changes. Each change can be repeated safely."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal

from raftq.cli.apply.reads import if_exists
from raftq.cli.apply.sources import Table
from raftq.cli.apply.values import shown
from raftq.cli.common.suggested_commands import suggest
from raftq.cli.queues import retention_outlook
from raftq.client.errors import NotApplied, Refused

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient

Kind = Literal["queue", "archive", "topic", "subscription", "schedule"]
Request = Callable[["AsyncClient"], Awaitable[object]]

_SIGNS = {"create": "+", "change": "~", "delete": "-", "adopt": "="}


@dataclass
class Change:
    #: adopt: it already matches the file. A schedule only gets the file's mark, and workers stop raising a limit.
    action: Literal["create", "change", "delete", "adopt"]
    kind: Kind
    name: str
    run: Request = field(compare=False)
    #: Setting -> its old and its new value.
    settings: dict[str, tuple[Any, Any]] = field(default_factory=dict)
    remark: str = field(default="", compare=False)
    #: Whether the change discards waiting messages.
    discards: bool = False
    status: Literal["not done", "done", "unknown"] = "not done"

    def line(self) -> str:
        parts = [
            f"{key} = {shown(key, new)}" if self.action == "create" else f"{key} {shown(key, old)} -> {shown(key, new)}"
            for key, (old, new) in self.settings.items()
        ]
        details = "; ".join(filter(None, [", ".join(parts), self.remark]))
        return f"{_SIGNS[self.action]} {self.kind} {self.name}" + (f": {details}" if details else "")

    def as_json(self) -> Table:
        settings = {key: {"from": old, "to": new} for key, (old, new) in self.settings.items()}
        fields = ("action", "kind", "name", "remark", "discards", "status")
        return {name: getattr(self, name) for name in fields} | {"settings": settings}


@dataclass
class Plan:
    #: In the order in which they run.
    changes: list[Change] = field(default_factory=list)
    #: Queue -> its settings and subscriptions that the file does not name, and that therefore stay.
    kept: dict[str, Table] = field(default_factory=dict)
    #: Queue that is not in the file -> the topics to which it stays subscribed.
    undeclared_subscribers: dict[str, list[str]] = field(default_factory=dict)

    @property
    def is_empty(self) -> bool:
        """Whether the cluster matches the file. An adoption does not count as a difference."""
        return all(change.action == "adopt" for change in self.changes)

    def lines(self) -> list[str]:
        kept = {
            queue: "    kept, but not in the file: "
            + ", ".join(f"{key} = {shown(key, value)}" for key, value in settings.items())
            for queue, settings in self.kept.items()
        }
        lines = []
        for change in self.changes:
            lines.append(change.line())
            if change.kind == "queue" and change.name in kept:
                lines.append(kept.pop(change.name))
        lines += [line for queue, text in kept.items() for line in (f"  queue {queue}", text)]
        for queue, topics in self.undeclared_subscribers.items():
            for topic in topics:
                command = suggest("topics unsubscribe", topic, queue)
                lines.append(f"! queue {queue}: not in the file, but stays subscribed to {topic}")
                lines.append(f"    without a worker, it fills up and may block the topic. To retire it: {command}")
        return lines

    def as_json(self) -> Table:
        return {
            "changes": [change.as_json() for change in self.changes if change.action != "adopt"],
            "adoptions": [change.as_json() for change in self.changes if change.action == "adopt"],
            "kept": self.kept,
            "undeclared_subscribers": self.undeclared_subscribers,
        }

    async def run(self, client: AsyncClient) -> None:
        """Make the changes in order, and stop at the first error. Each change's `status` records how far it got."""
        for change in self.changes:
            change.status = "unknown"
            try:
                await change.run(client)
            except NotApplied:
                change.status = "not done"
                raise
            change.status = "done"


async def create_queue(name: str, settings: Table, client: AsyncClient) -> None:
    """Create the queue. If a program has created it since the plan was made, change only the given settings."""
    state: Any = await client._define_if_missing(name, settings)
    changed = {key for key, value in settings.items() if state.get(key) != value}
    if not changed:
        return

    may_discard = not retention_outlook.SETTINGS.isdisjoint(changed)
    effects = await retention_outlook.read_effects(client, name, state | settings) if may_discard else []
    if any(effect.discards for effect in effects):
        detail = f"The queue {name} is newer than the plan, and its retention may discard messages: apply again."
        raise Refused(409, {"detail": detail})

    await client.change_queue(name, settings)


async def define_schedule(name: str, request: Table, client: AsyncClient) -> None:
    """Define the schedule, and keep its pause: a node ends a pause that was part of the earlier definition."""
    current = await if_exists(client.schedule(name))
    fields = {key: value for key, value in request.items() if value is not None}
    fields["message"] = {key: value for key, value in request["message"].items() if value is not None}
    await client.define_schedule(name, fields | ({"paused": True} if current and current["paused"] else {}))
