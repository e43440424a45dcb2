"""A program that sends generated values along every road, and spoils each object as soon as it has handed it over.

A *trip* is one value on one road. All its messages name it in an attribute, and its jobs note their events in a file.
Each handler process imports this module, so it imports neither pytest nor the node.
"""

import asyncio
import inspect
import json
import os
from functools import partial
from pathlib import Path

from raftq import BulkResult, Refused, Worker, acheckpoint, checkpoint, current_async_delivery, current_delivery
from raftq.worker.processes.worker_import import WorkerLocation
from tests.client.values.generated_values import describe, generate, json_form, spoil

#: The environment variable with the arguments of `Program`, for handler processes.
VARIABLE = "ROAD_PROGRAM"


class Retry(Exception):
    """Ends a first attempt."""


class Program:
    def __init__(self, mode, seeds, journal, client=None):
        self.mode = mode
        self.client = client
        self.journal = Path(journal)
        #: The results that jobs have returned, by trip.
        self.returned = {}

        processes = 1 if mode == "process" else None
        self.worker = Worker(client, processes=processes, concurrency=4, retries=3, backoff_seconds=0)
        self.worker.place = WorkerLocation(__name__, "worker")
        self.worker.middleware(self._spoil_result)
        self.roads = {seed: Roads(self, seed) for seed in seeds}
        #: No job enqueues into an earlier one of these.
        self.queues = ["raftq.tasks", "bodies", *(f"bulk-{seed}" for seed in seeds)]

    async def _spoil_result(self, delivery, proceed):
        """This is the first code of the program that runs after a return. A process's object is out of its reach."""
        await proceed()
        spoil(self.returned.pop(delivery.attributes["trip"], None))

    def note(self, trip, event, text=""):
        with self.journal.open("a") as file:
            file.write(json.dumps([trip, event, text]) + "\n")

    def delivery(self):
        return current_async_delivery() if self.mode == "coroutine" else current_delivery()

    def in_mode(self, job, **annotations):
        """Return the async function as the mode needs it. Outside the event loop, it never suspends."""

        def blocking(*args):
            try:
                job(*args).send(None)
            except StopIteration as done:
                return done.value
            raise AssertionError("the job has suspended")

        async def suspending(*args):
            return await job(*args)

        function = suspending if self.mode == "coroutine" else blocking
        signature = inspect.signature(job)
        parameters = [
            each.replace(annotation=annotations.get(name, each.empty)) for name, each in signature.parameters.items()
        ]
        function.__signature__ = inspect.Signature(
            parameters, return_annotation=annotations.get("returns", signature.empty)
        )
        function.__annotations__ = {"return" if name == "returns" else name: kind for name, kind in annotations.items()}
        return function


async def _finished(outcome):
    return await outcome if inspect.isawaitable(outcome) else outcome


class Roads:
    """The roads of one value. Each method that `ROADS` names gets the options of the trip's messages, and starts it.

    It may return a function that reads the value later.
    """

    def __init__(self, program, seed):
        self._program = program
        self._seed = seed
        self._build = generate(seed).build
        kind = generate(seed).annotation

        self._task = self._declare_task("take", self._take, value=kind)
        self._untyped_task = self._declare_task("take_untyped", self._take)
        self._handler = self._declare_handler("take", self._take, value=kind)
        self._giving_task = self._declare_task("give", self._give, returns=kind)
        self._untyped_giving_task = self._declare_task("give_untyped", self._give)
        self._giving_handler = self._declare_handler("give", self._give, returns=kind)
        self._acting_task = self._declare_task("act", self._act)

        bulk = program.in_mode(self._reuse_box, numbers=list[int])
        self._bulk_handler = program.worker.bulk_handler(
            f"bulk-{seed}", size=2, wait_seconds=0, middleware=False, result_seconds=600
        )(bulk)

    def _declare_task(self, name, job, **annotations):
        declare = self._program.worker.task(name=f"{name}_{self._seed}", result_seconds=600)
        return declare(self._program.in_mode(job, **annotations))

    def _declare_handler(self, name, job, **annotations):
        declare = self._program.worker.handler("bodies", kind=f"{name}_{self._seed}", result_seconds=600)
        return declare(self._program.in_mode(job, **annotations))

    def _hand_over(self, call):
        value = self._build()
        try:
            return call(value)
        finally:
            spoil(value)

    async def _hand_over_async(self, call):
        """Another task may change the object while the call waits for its response."""
        value = self._build()
        outcome = call(value)
        if inspect.isawaitable(outcome):
            outcome = asyncio.ensure_future(outcome)
            await asyncio.sleep(0)
        spoil(value)
        return await _finished(outcome)

    # The jobs.

    def _trip(self):
        return self._program.delivery().attributes["trip"]

    def _arrive(self, value):
        trip = self._trip()
        self._program.note(trip, "arrived", describe(value, with_unset=ROADS[trip.partition(" ")[2]] == "exact"))

    def _work(self):
        self._program.note(self._trip(), "worked")
        return self._build()

    async def _take(self, value):
        self._arrive(value)

    async def _give(self):
        value = self._program.returned[self._trip()] = self._work()
        return value

    async def _act(self, action):
        await getattr(self, action)(self._program.delivery())

    async def _reuse_box(self, numbers):
        result = BulkResult()
        box = []
        for number in numbers:
            box[:] = [self._build() if number == 0 else "another message's value"]
            result.succeed(number, {"box": box})
        return result

    async def _idle(self, _delivery):
        pass

    async def _ack(self, delivery):
        self._work()
        await self._hand_over_async(lambda value: delivery.ack(result=value))

    async def _transact_result(self, delivery):
        self._work()
        await self._hand_over_async(lambda value: delivery.transact([], result=value))

    async def _transact_body(self, delivery):
        try:
            message = self._hand_over(partial(self._handler.message, attributes={"trip": self._trip()}))
            await _finished(delivery.transact([message]))
        except (Refused, TypeError, ValueError) as error:
            self._program.note(self._trip(), "refused", repr(error))

    async def _save(self, name, function):
        return await _finished((acheckpoint if self._program.mode == "coroutine" else checkpoint)(name, function))

    async def _checkpoint(self, delivery):
        originals = []

        def step():
            originals.append(self._work())
            return originals[0]

        step.__annotations__["return"] = generate(self._seed).annotation
        value = await self._save("value", step)
        spoil(originals)
        self._arrive(value)

        spoil(value)
        await self._retry_once(delivery)

    async def _report(self, delivery):
        if delivery.progress is None:
            self._program.note(self._trip(), "reported")
            await self._hand_over_async(lambda value: delivery.report([value]))
        else:
            self._arrive(delivery.progress[0])
        await self._retry_once(delivery)

    async def _retry_once(self, delivery):
        await self._save("later", lambda: 1)  # this sends the earlier checkpoints and the report again
        if not delivery.failures:
            raise Retry

    # Arguments.

    async def argument(self, options):
        await self._hand_over_async(self._task.using(**options).aenqueue)

    async def argument_without_annotation(self, options):
        message = self._hand_over(self._untyped_task.using(**options).message)
        await self._untyped_task.aenqueue_many([message])

    async def argument_in_bulk(self, options):
        await self._task.aenqueue_many([self._hand_over(self._task.using(**options).message)])

    async def argument_of_next_step(self, options):
        await self._act_on("_idle", options, then=self._hand_over(self._task.using(**options).message))

    # Bodies.

    async def body(self, options):
        await self._hand_over_async(partial(self._handler.aenqueue, **options))

    async def body_sent_before(self, options):
        value = self._build()
        self._handler.message(value)
        await self._handler.aenqueue(value, **options)

    async def body_in_bulk(self, options):
        await self._handler.aenqueue_many([self._hand_over(partial(self._handler.message, **options))])

    async def body_of_next_step(self, options):
        await self._act_on("_idle", options, then=self._hand_over(partial(self._handler.message, **options)))

    async def body_after_batch(self, options):
        follow_up = self._hand_over(partial(self._handler.message, **options))
        async with self._program.client.batch(f"batch-{self._seed}", then=follow_up) as batch:
            await self._act_on("_idle", options, batch=batch)

    async def body_in_transaction(self, options):
        await self._act_on("_transact_body", options)

    # Results.

    async def result_of_task(self, options):
        return (await self._giving_task.using(**options).aenqueue()).aresult

    async def result_without_annotation(self, options):
        return (await self._untyped_giving_task.using(**options).aenqueue()).aresult

    async def result_of_handler(self, options):
        job = await self._giving_handler.aenqueue(None, **options)
        return partial(self._giving_handler.aresult, job.id)

    async def result_for_task(self, options):
        await self._giving_task.using(**options, then=self._task.using(**options).with_result()).aenqueue()

    async def result_for_handler(self, options):
        await self._giving_handler.aenqueue(None, **options, then=self._handler.with_result(**options))

    async def result_of_ack(self, options):
        return (await self._act_on("_ack", options)).aresult

    async def result_of_transaction(self, options):
        return (await self._act_on("_transact_result", options)).aresult

    async def result_in_reused_list(self, options):
        """A bulk result is written after the call, unless a part of it was given again with another value."""
        sent = await self._bulk_handler.aenqueue_many([self._bulk_handler.message(each, **options) for each in (0, 1)])

        async def read():
            return (await self._bulk_handler.aresult(sent[0].id))["box"][0]

        return read

    # Checkpoints and reports.

    async def checkpoint(self, options):
        await self._act_on("_checkpoint", options)

    async def report(self, options):
        await self._act_on("_report", options)

    async def _act_on(self, action, options, **more):
        return await self._acting_task.using(**options, **more).aenqueue(action)


#: Each road -> what arrives. "exact": the value. "declared": the value, but all fields of a model count as set.
#: "JSON": its JSON form, since the reader declares no type.
ROADS = {
    "argument": "exact",
    "argument_without_annotation": "exact",
    "argument_in_bulk": "exact",
    "argument_of_next_step": "exact",
    "body": "exact",
    "body_sent_before": "exact",
    "body_in_bulk": "exact",
    "body_of_next_step": "exact",
    "body_after_batch": "exact",
    "body_in_transaction": "exact",
    "result_of_task": "declared",
    "result_without_annotation": "JSON",
    "result_of_handler": "declared",
    "result_for_task": "declared",
    "result_for_handler": "declared",
    "result_of_ack": "JSON",
    "result_of_transaction": "JSON",
    "result_in_reused_list": "JSON",
    "checkpoint": "declared",
    "report": "JSON",
}


def expected_text(seed, road):
    value = generate(seed).build()
    return describe(json_form(value) if ROADS[road] == "JSON" else value, with_unset=ROADS[road] == "exact")


def __getattr__(name):
    if name != "worker":
        raise AttributeError(name)
    return Program(*json.loads(os.environ[VARIABLE])).worker
