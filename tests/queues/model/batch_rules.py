"""Rules about batches for the comparison with the model."""

from functools import cache, partial
from random import Random
from typing import Any

import msgspec
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from raftq.queues import message_format, records, versions
from raftq.queues.commands import (
    Ack,
    AckWithResults,
    AppliedOption,
    CancelBatch,
    CancelMessage,
    CancelMessages,
    CloseBatch,
    CreateBatch,
    CreateFailFastBatch,
    DeadStep,
    DefineQueue,
    DefineQueueWithOptions,
    DeleteMessage,
    DeleteQueue,
    EnqueuePart,
    EnqueueWithOptions,
    FollowUp,
    InBatch,
    MessageOption,
    Nack,
    NackWithReason,
    NackWithTraceback,
    PurgeQueue,
    QueueSettings,
    Redrive,
    Reject,
    RejectWithTraceback,
    RequestKey,
    Slots,
    Transact,
)
from raftq.queues.features.batches.follow_ups import SendCondition
from raftq.replication.commands import SetVersion
from tests.queues.model.strategies import ATTRIBUTES, KEPT_MS, QUEUES, REQUESTS, parts, results_of, small

NAMES = st.sampled_from(["default/x", "default/x", "default/y"])
#: What happens to some parts of a batch, or to the whole batch.
WORK = ["ack", "ack", "ack", "result", "reject", "nack", "cancel", "delete", "redrive", "add", "then", "wait"]
WORK += ["cancel the batch", "cancel several", "add with ids", "repeat the ids"]
WORKS = st.lists(st.tuples(st.sampled_from(WORK), st.integers(0, 3)), min_size=2, max_size=12)
WHENS = [None, None, SendCondition("succeeded"), SendCondition("failed"), SendCondition("always")]


def raw(option: MessageOption) -> msgspec.Raw:
    return msgspec.Raw(records.encode(option))


@st.composite
def later(draw: st.DrawFn, options: Any, whens: list[SendCondition | None]) -> FollowUp:
    message = message_format.pack_message(
        draw(st.sampled_from([b"1", b"then" * 20])),
        group=draw(st.sampled_from([b"", b"", b"a", b"b"])),
        attributes=next(draw(ATTRIBUTES)),
    )
    part = EnqueuePart(
        draw(st.sampled_from([0, 0, 9])), draw(st.sampled_from([0, 0, None, 600])), message_format.pack([message])
    )
    chosen = [raw(option) for option in (draw(options), draw(st.sampled_from(whens))) if option is not None]
    return FollowUp(draw(QUEUES), part, chosen, draw(st.booleans()))


@cache
def then_of(batches: tuple[str, ...], has_when: bool) -> Any:
    """Return up to two messages that follow. Others may follow them, and each may be a part of one of these batches."""
    names = st.sampled_from([None, *batches])
    whens = WHENS if has_when else [None]
    return st.recursive(
        st.lists(later(st.none(), whens), min_size=1, max_size=2),
        lambda more: st.lists(later(st.builds(InBatch, names, more), whens), min_size=1, max_size=2),
        max_leaves=3,
    )


@cache
def options_of(batches: tuple[str, ...], has_when: bool) -> Any:
    names, then = st.sampled_from(batches), then_of(batches, has_when)
    return st.one_of(st.builds(InBatch, names), st.builds(InBatch, names, then), st.builds(InBatch, st.none(), then))


def random_steps(random: Random, batches: list[str], depth: int = 0) -> list[FollowUp]:
    steps = []
    for _ in range(random.choice([0, 1, 2] if depth < 2 else [0])):
        later_option = InBatch(random.choice([None, *batches]), random_steps(random, batches, depth + 1))
        options = [later_option if later_option.batch or later_option.then else None, random.choice(WHENS)]
        queue = random.choice(["default/a", "default/b"])
        steps.append(FollowUp(queue, small(b"step", 1)[0], [raw(option) for option in options if option is not None]))
    return steps


def random_option(random: Random, batches: list[str]) -> InBatch:
    then = random_steps(random, batches)
    return InBatch(random.choice([None, None, *batches] if then else batches), then)


class BatchRules(RuleBasedStateMachine):
    """The rules of a machine that has `do`, `lease` and what else `test_model` uses."""

    def batches(self, data: st.DataObject) -> tuple[str, ...]:
        """Return the names of all batches, and sometimes one that does not exist."""
        names = [batch.definition.batch for batch in self.model.batches.stored if batch.definition.batch]
        is_wrong = not names or data.draw(st.sampled_from([False] * 9 + [True]))
        return *names, *(["default/none"] if is_wrong else [])

    @property
    def has_when(self) -> bool:
        return bool(self.model.version >= SendCondition.since)

    def chosen(self, given: list[EnqueuePart], data: st.DataObject) -> list[AppliedOption]:
        """Return one option for all messages, or up to two for some of them each."""
        options = options_of(self.batches(data), self.has_when)
        if data.draw(st.booleans()):
            return [AppliedOption(raw(data.draw(options)))]
        count = sum(len(message_format.unpack(part.blob)) for part in given)
        which = data.draw(st.lists(st.sampled_from([0, 1, 2]), min_size=count, max_size=count))
        positions = [[at for at, one in enumerate(which) if one == option] for option in (1, 2)]
        return [AppliedOption(raw(data.draw(options)), some) for some in positions if some]

    @precondition(lambda self: self.model.version >= EnqueueWithOptions.since - 1)
    @rule(
        name=NAMES,
        open_ms=st.sampled_from([700, 5_000, 600_000, 600_000, 0]),
        keep_ms=KEPT_MS | st.just(2 * 86_400_000),
        dead_ends=st.booleans(),
        data=st.data(),
    )
    def create_batch(self, name: str, open_ms: int, keep_ms: int | None, dead_ends: bool, data: st.DataObject) -> None:
        then = data.draw(then_of(self.batches(data), self.has_when))
        kind = data.draw(st.sampled_from([CreateBatch, CreateBatch, CreateFailFastBatch]))
        command = kind(name, then, open_ms, keep_ms or 0, dead_ends)
        for _ in range(1 + dead_ends):
            self.do(command)

    @precondition(lambda self: self.model.batches.stored)
    @rule(name=NAMES)
    def close_batch(self, name: str) -> None:
        self.do(CloseBatch(name))

    @precondition(lambda self: self.model.batches.stored)
    @rule(name=NAMES, by=st.sampled_from(["", "web"]))
    def cancel_batch(self, name: str, by: str) -> None:
        self.do(CancelBatch(name, by))

    @precondition(lambda self: self.model.version >= EnqueueWithOptions.since - 1)
    @rule(queue=QUEUES, given=parts(), data=st.data(), request=REQUESTS, auto_create=st.booleans())
    def enqueue_with_options(
        self, queue: str, given: list[EnqueuePart], data: st.DataObject, request: RequestKey | None, auto_create: bool
    ) -> None:
        self.do(EnqueueWithOptions(queue, given, request, auto_create, self.chosen(given, data)))

    @precondition(lambda self: self.model.version >= CancelBatch.since)
    @rule(queue=QUEUES, given=parts(), others=parts(), count=st.sampled_from([1, 2, 1_000]), settle=st.booleans())
    def a_lease_meets_a_cancelled_batch(
        self, queue: str, given: list[EnqueuePart], others: list[EnqueuePart], count: int, settle: bool
    ) -> None:
        name = f"default/c{len(self.model.batches.stored)}"
        self.do(CreateBatch(name, [], 600_000, 0))
        self.do(EnqueueWithOptions(queue, given, options=[AppliedOption(raw(InBatch(name)))]))
        self.do(EnqueueWithOptions(queue, others))
        self.do(CancelBatch(name, "web"))
        self.lease(queue, count, None, None, 8 << 20, settle)
        self.do(EnqueueWithOptions(queue, given))

    @initialize(works=st.lists(WORKS, max_size=1), data=st.data())
    def a_batch_was_worked_on(self, works: list[Any], data: st.DataObject) -> None:
        for steps in works:
            self.do(
                SetVersion(
                    data.draw(
                        st.sampled_from(
                            [
                                CancelMessages.since,
                                CancelBatch.since,
                                versions.FOLLOW_UP_BACKLOG,
                                EnqueueWithOptions.since,
                            ]
                        )
                    )
                )
            )
            self.do(CreateBatch("default/x", data.draw(then_of((), self.has_when)), 600_000, 1_000))
            self.a_batch_is_worked_on(steps, data)

    @precondition(lambda self: self.model.version >= EnqueueWithOptions.since)
    @rule(steps=WORKS, data=st.data())
    def a_batch_is_worked_on(self, steps: list[tuple[str, int]], data: st.DataObject) -> None:
        """Create a batch with parts, end them in many ways, and then all that are left."""
        given = QueueSettings(dead_letter_queue="default/dead", paused=False, max_failures=1)
        self.do(DefineQueue("default/a", given, True, ["dead_letter_queue", "paused", "max_failures"]))
        keep_ms, dead_ends = data.draw(st.sampled_from([0, 1_000])), data.draw(st.booleans())
        name = f"default/z{len(self.model.batches.stored)}"
        self.do(CreateBatch(name, data.draw(then_of(self.batches(data), self.has_when)), 600_000, keep_ms, dead_ends))
        self.add_parts(InBatch(name), 3)
        if data.draw(st.booleans()):
            self.do(CloseBatch(name))
        for what, which in steps:
            self.work(name, what, which, data)
        end = data.draw(st.sampled_from([None, None, None, PurgeQueue, DeleteQueue]))
        if end is not None:
            self.do(end("default/a"))
        for queue in ("default/a", "default/dead"):
            self.lease(queue, 1_000, None, None, 8 << 20, False)
            if self.leases:
                key, number, lease_id, slots = self.leases[-1]
                self.do(Ack(key, number, [Slots(lease_id, list(range(slots)))]))
        self.do(CloseBatch(name))

    @rule(steps=WORKS, dead_ends=st.booleans(), data=st.data())
    def chains_are_worked_on(self, steps: list[tuple[str, int]], dead_ends: bool, data: st.DataObject) -> None:
        """Work on chains whose outcomes are stored, and whose later steps are parts."""
        self.do(SetVersion(versions.SENT_STEPS))
        given = QueueSettings(dead_letter_queue="default/dead", paused=False, max_failures=1)
        only = ["dead_letter_queue", "paused", "max_failures"]
        self.do(DefineQueueWithOptions("default/a", given, True, only, options={"result_ms": 60_000}))
        name = f"default/k{len(self.model.batches.stored)}"
        self.do(CreateBatch(name, [], 600_000, 0, dead_ends))

        task = message_format.pack_message(b"1", attributes=b'{"kind":"ship","raftq_keeps_result":true}')
        last = FollowUp("default/a", EnqueuePart(0, None, message_format.pack([task])), [raw(InBatch(name))])
        self.add_parts(InBatch(None, [FollowUp(last.queue, last.part, [raw(SendCondition("failed"))])]), 1)
        self.add_parts(InBatch(None, [last]), 2)
        self.add_parts(data.draw(options_of((name,), self.has_when)), 2)
        for what, which in [("reject", 0), ("reject", 0), ("ack", 0), *steps]:
            self.work(name, what, which, data)
            self.end_entry()  # compares the views

    @rule(
        version=st.sampled_from([versions.PURGED_CHAINS - 1, versions.PURGED_CHAINS]),
        steps=WORKS,
        end=st.sampled_from([PurgeQueue, DeleteQueue]),
        data=st.data(),
    )
    def chains_are_purged(self, version: int, steps: list[tuple[str, int]], end: Any, data: st.DataObject) -> None:
        """Purge steps with error callbacks, of which one is a part, one is cancelled, and some may be dead steps."""
        self.do(SetVersion(version))
        name = f"default/p{len(self.model.batches.stored)}"
        self.do(CreateBatch(name, [], 600_000, 0))

        message = EnqueuePart(0, None, message_format.pack([message_format.pack_message(b"1")]))
        callback = [FollowUp("default/b", message, [raw(SendCondition("failed"))])]
        self.add_parts(InBatch(None, callback), 2)
        self.add_parts(InBatch(name, callback), 1)
        self.add_parts(DeadStep(data.draw(st.sampled_from([None, None, name])), data.draw(then_of((name,), True))), 2)
        for what, which in steps[:3]:
            self.work(name, what, which, data)

        self.lease("default/a", 1_000, None, None, 8 << 20, False)
        self.work(name, "cancel", 0, data)
        self.do(end("default/a"))

    @rule(
        version=st.sampled_from([versions.STOPPED_BATCHES - 1, versions.STOPPED_BATCHES, versions.STOPPED_BATCHES]),
        steps=WORKS,
        is_cancelled=st.booleans(),
        data=st.data(),
    )
    def a_batch_is_stopped(
        self, version: int, steps: list[tuple[str, int]], is_cancelled: bool, data: st.DataObject
    ) -> None:
        """Cancel a batch or let it fail, and then end its parts."""
        self.do(SetVersion(version))
        name = f"default/s{len(self.model.batches.stored)}"
        create = CreateBatch(name, data.draw(then_of(self.batches(data), True)), 700, 1_000, data.draw(st.booleans()))
        self.do(create)
        self.add_parts(InBatch(name), 2)
        if is_cancelled:
            self.do(CancelBatch(name))
        else:
            self.time_passes(800, 800, 1_000)
        self.do(create)  # the producer runs again

        for what, which in [*steps[:4], ("reject", 0), ("ack", 2), ("ack", 2)]:
            self.work(name, what, which, data)
            self.end_entry()  # compares the views

    @rule(
        version=st.sampled_from([versions.CANCELLED_CHAINS - 1, versions.CANCELLED_CHAINS, versions.CANCELLED_CHAINS]),
        cancels_batch=st.booleans(),
        data=st.data(),
    )
    def cancelled_steps_are_acked(self, version: int, cancels_batch: bool, data: st.DataObject) -> None:
        """Cancel running steps, of which one is a part, and ack them with results."""
        self.do(SetVersion(version))
        self.do(DefineQueueWithOptions("default/a", QueueSettings(), True, ["paused"], options={"result_ms": 60_000}))
        name = f"default/s{len(self.model.batches.stored)}"
        self.do(CreateBatch(name, [], 600_000, 1_000))
        for batch in None, None, name:
            self.add_parts(InBatch(batch, data.draw(then_of((name,), True))), 1)

        self.lease("default/a", 1_000, None, None, 8 << 20, False)
        queue = self.model.queues.get("default/a")
        for message in [each for each in queue.messages if each.state == "leased"] if queue else ():
            self.do(CancelMessage(queue.key, *queue.id_of(message)))
        if cancels_batch:
            self.do(CancelBatch(name, "web"))

        if self.leases:
            key, number, lease_id, slots = self.leases[-1]
            named = [Slots(lease_id, list(range(slots)))]
            self.do(AckWithResults(key, number, named, results=results_of(named)))
        self.end_entry()  # compares the views

    @rule(seed=st.integers(0, 1_000), rounds=st.just(1))
    def batches_fail_fast(self, seed: int, rounds: int) -> None:
        """Let the parts of two batches, and the steps before them, end in many ways."""
        random = Random(seed)
        self.do(SetVersion(versions.FAIL_FAST_BATCHES))
        target = random.choice([None, "default/dead"])
        given = QueueSettings(dead_letter_queue=target, max_failures=1, retention_ms=random.choice([None, 2_000]))
        only = ["dead_letter_queue", "paused", "max_failures", "retention_ms"]
        self.do(DefineQueueWithOptions("default/a", given, True, only, options={"result_ms": 60_000}))

        for _ in range(rounds):
            names: list[str] = []
            for kind in random.choice([CreateBatch, CreateFailFastBatch]), CreateFailFastBatch:
                name = f"default/f{self.model.batches._last}"
                times = random.choice([700, 600_000, 600_000]), random.choice([0, 1_000])
                self.do(kind(name, random_steps(random, names), *times, random.random() < 0.5))
                names.append(name)

            for _ in range(3):
                self.add_parts(random_option(random, names), random.choice([1, 2]))
            for _ in range(6):
                self.end_parts(random, random.choice(names))
                self.end_entry()  # compares the views

    def end_parts(self, random: Random, name: str) -> None:
        what = random.choice(["settle"] * 6 + ["expire", "close", "cancel", "redrive", "purge"])
        if what == "expire":
            self.lease("default/a", random.choice([0, 2]), 500, None, 8 << 20, False)
            self.time_passes(2_500, 2_500, 1_000)
        elif what == "close":
            self.do(random.choice([CloseBatch, CloseBatch, CancelBatch])(name))
        elif what == "redrive":
            self.do(Redrive(random.choice(["default/dead", "default/a.dead"]), "default/a"))
            self.time_passes(1, 600, 1_000)
        elif what == "purge":
            self.do(PurgeQueue("default/a"))
        else:
            self.lease("default/a", 3, None, None, 8 << 20, False)
            queue = self.model.queues.get("default/a")
            for message in queue.messages[:1] if queue and (what == "cancel" or random.random() < 0.2) else ():
                self.do(CancelMessage(queue.key, *queue.id_of(message)))
            if self.leases:
                self.settle_in_transaction(random, name)

    def settle_in_transaction(self, random: Random, name: str) -> None:
        """Settle each message of the last lease in its own way, and perhaps add a part after a failure."""
        key, number, lease_id, slots = self.leases[-1]
        kinds = [Ack, Ack, partial(Reject, reason="bad"), partial(NackWithReason, reason="503")]
        operations = [random.choice(kinds)(key, number, [Slots(lease_id, [slot])]) for slot in range(slots)]
        if random.random() < 0.3:
            options = [AppliedOption(raw(InBatch(name)))]
            operations.append(EnqueueWithOptions("default/a", small(b"part", 1), options=options))
        self.do(Transact("default", operations))

    def add_parts(self, option: InBatch, count: int) -> None:
        self.do(EnqueueWithOptions("default/a", small(b"part", count), options=[AppliedOption(raw(option))]))

    def work(self, name: str, what: str, which: int, data: st.DataObject) -> None:
        queue = "default/dead" if which == 3 else "default/a"
        match what:
            case "add":
                self.add_parts(InBatch(name), which + 1)
            case "then":
                self.add_parts(data.draw(options_of(self.batches(data), self.has_when)), 1 + which // 2)
            case "cancel the batch":
                self.do(CancelBatch(name, f"token{which}"))
            case "cancel several":
                for place in self.places(queue, data, 1):
                    self.do(CancelMessages(queue, *place, "web", 2 + which))
            case "add with ids" | "repeat the ids":
                given = [msgspec.structs.replace(small(b"part", 2)[0], dedup_ids=["page", f"page{which}"])]
                options = [AppliedOption(raw(InBatch(name)))] if what == "add with ids" else []
                self.do(EnqueueWithOptions("default/a", given, options=options))
            case "redrive":
                self.do(Redrive("default/dead", "default/a"))
                self.time_passes(1, 600, 1_000)
            case "wait":
                self.time_passes(500, 900, 1_000)
            case "cancel" | "delete":
                for place in self.places(queue, data, 1):
                    self.do((CancelMessage if what == "cancel" else DeleteMessage)(queue, *place))
            case _:
                self.lease(queue, 1 + which, None, None, 8 << 20, False)
                if self.leases:
                    key, number, lease_id, slots = self.leases[-1]
                    named = [Slots(lease_id, list(range(0, slots, 1 + which % 2)))]
                    if what == "result":
                        self.do(AckWithResults(key, number, named, results=results_of(named)))
                    elif what != "ack" and which and self.model.version >= NackWithTraceback.since:
                        kind = NackWithTraceback if what == "nack" else RejectWithTraceback
                        self.do(kind(key, number, named, reason='a "b"', traceback=f"line {which}"))
                    else:
                        self.do({"ack": Ack, "reject": Reject, "nack": Nack}[what](key, number, named))

    def same_batches(self, view: Any) -> None:
        """Compare what clients see of batches."""
        named = sorted(
            [batch for batch in self.model.batches.stored if batch.definition.batch], key=lambda b: b.definition.batch
        )
        shown = [batch.info() for batch in named]
        assert view.batches("default")[0] == shown
        assert view.batches("default", unfinished=True)[0] == [state for state in shown if state.state != "done"]
        letters = set()
        for queue in self.model.queues.values():
            for message in queue.messages:
                name = self.model.batches.name_of(message.part)
                assert view.batch_of(queue.id_of(message)) == name
                letters |= {(name, queue.key)} if message_format.extension_of(message.data).dead else set()
                for part in message.part.batch.blocked_parts() if message.part else ():
                    letters.add((self.model.batches.name_of(part), queue.key))
        for batch in named:
            assert view.batch(batch.definition.batch) == batch.info()
            assert view.batch_cancelled_by(batch.definition.batch) == batch.cancelled_by
            failure = view.batch_failure(batch.definition.batch)
            shown_failure = failure and (failure.queue, "-".join(map(str, failure.position)), failure.reason)
            assert shown_failure == batch.first_failure
            self.same_parts_to_cancel(view, batch)
            dead_in = {queue for name, queue in letters if name == batch.definition.batch}
            assert set(view.dead_letter_queues_of_batch(batch.number)) == dead_in
            assert view.batch_results(batch.number, 0, 1_000) == batch.results()
            assert view.batch_results(batch.number, 1, 2) == batch.results()[1:3]

    def same_parts_to_cancel(self, view: Any, batch: Any) -> None:
        found, cursor = view.parts_to_cancel(batch.number, 2, None)
        while cursor is not None:
            more, cursor = view.parts_to_cancel(batch.number, 2, cursor)
            found += more
        assert sorted(part.position for part in found) == sorted(
            queue.id_of(message)
            for queue in self.model.queues.values()
            for message in queue.messages
            if self.model.batches.name_of(message.part) == batch.definition.batch and not message.cancelled
        )
