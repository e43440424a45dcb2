"""What one seed has enabled, what its clients remember, and the registry of command generators."""

from collections.abc import Callable, Sequence
from random import Random
from typing import Any, NamedTuple

from raftq.queues.commands import Command, DeliveredMessage, RequestKey
from raftq.queues.repeated_requests import sdk_request_id
from raftq.queues.replies import Enqueued, Leased, Refused
from raftq.queues.views.view import Delivery, View
from tests.queues.swarm.replicas import Replicas


class HeldLease(NamedTuple):
    queue: str
    reply: Leased
    #: By slot.
    messages: list[DeliveredMessage]


class MessageId(NamedTuple):
    queue: str
    queue_number: int
    priority: int
    number: int


class Workload:
    def __init__(
        self, random: Random, replicas: Replicas, rates: dict[str, float], *, mixes_waits: bool = False
    ) -> None:
        """rates: how often some features are used. The seed decides for the others.

        mixes_waits: messages that wait for a signal can be in any request and any `then`.
        """
        self.random, self.replicas, self.mixes_waits = random, replicas, mixes_waits
        self.queues = [f"default/{name}" for name in "abc"[: random.randint(1, 3)]]
        self.queues += self.pick([], [], ["default/parted", "default/parted.0"])
        self.queues += self.pick([], [], ["default/a.dead"])
        self.group_count, self.bulk_max = self.pick(2, 5, 40), self.pick(2, 4, 8, 20)
        self.leases: list[HeldLease] = []
        self.message_ids: list[MessageId] = []
        #: The commands that were applied at least once without a refusal.
        self.accepted: set[type[Any]] = set()
        self._rates = dict(rates)

    @property
    def view(self) -> View:
        return self.replicas.leader.view()

    def uses(self, feature: str) -> bool:
        """Return whether to use a feature this time. Each seed uses it never, sometimes, or nearly always."""
        if feature not in self._rates:
            self._rates[feature] = self.pick(0, 0, 0, 0.1, 0.4, 0.95)
        return self.random.random() < self._rates[feature]

    def maybe[T](self, feature: str, *values: T) -> T | None:
        """Return one of the values if the feature is used this time."""
        return self.pick(*values) if self.uses(feature) else None

    def pick[T](self, *values: T) -> T:
        return self.random.choice(values)

    def recent[T](self, values: Sequence[T], count: int) -> T:
        return self.random.choice(values[-count:])

    def queue(self) -> str:
        return self.random.choice(self.queues)

    def group(self) -> str:
        return f"g{self.random.randrange(self.group_count)}"

    def request(self) -> RequestKey | None:
        if not self.uses("request ids"):
            return None
        number = self.random.randrange(100)
        name = sdk_request_id("r99", str(number // 4), number % 4) if number < 16 else f"r{number}"
        return RequestKey(name, self.pick(100, 300_000, 900_000))

    def metadata(self) -> dict[str, str | None]:
        return {self.pick("raw", "tag"): self.pick("1", "2", None)}

    def observe(self, command: Any, reply: Any, deliveries: list[Delivery | None]) -> None:
        """Remember the receipts and ids of a reply, for later commands."""
        if not isinstance(reply, Refused):
            self.accepted.add(type(command))
        if isinstance(reply, Enqueued):
            self.message_ids += [MessageId(command.queue, *one[:3]) for one in reply.messages()]
        elif deliveries and not reply.repeated:
            messages = [DeliveredMessage(one.priority, one.number, one.deliveries) for one in deliveries if one]
            singles = zip(getattr(reply, "replies", ()), messages, strict=False)
            held = [HeldLease(command.queue, one, [message]) for one, message in singles]
            self.leases += held or [HeldLease(command.queue, reply, messages)]


#: Returns a command of the given type, or None if the state offers nothing for it.
Generate = Callable[[Workload, Any], Command | None]


class Generator(NamedTuple):
    generate: Generate
    #: Relative frequency, which each seed scales.
    weight: float
    #: No seed disables the command: few messages would move without it.
    essential: bool


GENERATORS: dict[type[Any], Generator] = {}


def generates(*kinds: type[Any], weight: float = 1, essential: bool = False) -> Callable[[Generate], Generate]:
    """Register a function as the generator of these commands. Each of them has the weight."""

    def register(generate: Generate) -> Generate:
        GENERATORS.update(dict.fromkeys(kinds, Generator(generate, weight, essential)))
        return generate

    return register
