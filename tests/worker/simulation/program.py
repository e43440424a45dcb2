"""The simulated user's program: a producer, and a worker whose handlers act out the kind of each message."""

import asyncio
import inspect
import math
from contextlib import AsyncExitStack, suppress
from decimal import Decimal
from functools import partial
from typing import Any, Literal

import numpy as np

from raftq import (
    BulkResult,
    Delivery,
    Enqueue,
    LeaseLost,
    NewMessage,
    NextMessage,
    PauseQueue,
    RaftqError,
    Rejected,
    RetryLater,
    Worker,
    acheckpoint,
    current_async_delivery,
)
from raftq.client.consuming.delivery import lease_of
from raftq.worker.logs.log_capture import own_sink
from raftq.worker.processes.messages import NotStarted
from tests.worker.simulation import flask_app, plan
from tests.worker.simulation.capacity import Sensor
from tests.worker.simulation.child_processes import current_child
from tests.worker.simulation.processes import persist

#: The duration of the jobs that test whether all slots are free.
PROBE_SECONDS = 4.0
#: The text of errors. No request may contain its secrets.
_URL = "https://shop:hunter2@example.org/?key=hunter2"


async def produce(world, client, queue):
    await asyncio.sleep(2.0 * ("late-queue" in world.features))
    await persist(client.queue(queue.name).define, **queue.definition)
    callback = NextMessage(queue="out", body=f"batch {queue.name}", when="always")
    batch = client.batch(queue.name, then=callback, dead="count")
    if queue.batch:
        await persist(batch.create)
    messages = list(queue.messages)
    step, pause_seconds = (5, 0.2) if "trickle" in world.features else (len(messages), 0.0)
    if "gaps" in world.features:
        step, pause_seconds = _waves(world, queue)
    if _is_periodic(world) and queue.name == "b":
        await asyncio.sleep(plan.RATE_SECONDS + 0.7)  # so that the rate allows each lease during a wave
    for start in range(0, len(messages), step):
        await asyncio.sleep(pause_seconds * bool(start))
        await enqueue(client, queue, messages[start : start + step])
    if queue.batch:
        await persist(batch.close)


async def skip_failed_jobs(world, queue):
    """Act as the operator of a strict queue, whose groups stop at each dead letter."""
    client = world.client_of(queue)
    while not world.is_probing:
        await asyncio.sleep(2)
        with suppress(RaftqError):
            for group in await client.groups(queue.name):
                if group.pause and group.pause.get("until_ms") is None:
                    await client.resume(queue.name, group=group.group, skip_failed=True)


def _is_periodic(world):
    return {"gaps", "slow-rate", "periodic"} <= world.features


def _waves(world, queue):
    """Return the size of the queue's waves, and the time between two."""
    rng = world.scheduler.rng_for(f"waves of {queue.name}")
    if queue.name == "b":
        return rng.choice([1, 3, 5, 40]), rng.uniform(2, 7)
    slots = (world.plan.total_concurrency or 1) * (1 + ("two-workers" in world.features))
    if _is_periodic(world):
        return slots, plan.RATE_SECONDS
    return slots, queue.messages[0].long_seconds + rng.choice(plan.GAP_SECONDS)


def _body(queue, message):
    body = {"number": message.number, "intact": True}
    if message.release:
        body[message.release] = True
    if queue.has_untyped_argument:
        body |= {"prices": {"7": f"{message.number}.10"}, "raftq-types": {"prices": ["int", {"7": "decimal"}]}}
    return body


async def enqueue(client, queue, messages):
    attributes = {"kind": "job", "raftq_kind_for": queue.name} if queue.is_task else {}
    if queue.has_untyped_argument:
        attributes["raftq_converted"] = "raftq-types"

    new = [
        NewMessage(
            body=_body(queue, each),
            attributes=attributes,
            group=each.group,
            batch=each.batch,
            expires_seconds=plan.EXPIRES_SECONDS if each.kind == "expires" else None,
            then=[NextMessage(queue="out", body=f"after {each.number}")] if each.has_follow_up else None,
        )
        for each in messages
    ]
    sent = await persist(client.queue(queue.name).enqueue_many, new, atomic=False, request_id=f"r{messages[0].number}")
    for message, stored in zip(messages, sent.messages, strict=True):
        message.id = stored.id


async def _close_together(clients):
    """The bound of `stop-hangs` has room for one client that waits for an unreachable cluster, not for two in a row."""
    await asyncio.gather(*(client.close() for client in clients))


async def work(process):
    world = process.world
    names_dead_letter_queue = "late-queue" not in world.features and not world.plan.has_implicit_dead_letters
    try:
        async with AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(process.client(cluster)) for cluster in world.clusters]
            stack.push_async_callback(_close_together, clients)
            process.worker = Worker(
                clients[0],
                processes=world.plan.queues[0].processes or None,
                max_jobs_per_process=7 if "recycle" in world.features else None,
                total_concurrency=world.plan.total_concurrency,
                app_version=process.release if world.plan.is_unlimited else None,  # its releases share their functions
                grace_seconds=plan.GRACE_SECONDS,
                cleanup_seconds=plan.CLEANUP_SECONDS if "cleanup" in world.features else 0,
                dead_letter_queue="dead" if names_dead_letter_queue else None,
            )
            if "flask" in world.features:
                flask_app.install(process)
            if "capacity" in world.features:
                process.sensor = Sensor(process)
                process.worker.capacity(process.sensor.capacity)
            for queue in world.plan.queues:
                Handler(process, queue).register()
            if len(clients) > 1:  # as for a second backend of Django
                process.worker._bindings[1] = process.worker._bindings[1]._replace(client=clients[1])
            await process.worker.run(signals=False)
    except NotStarted as error:  # a worker refuses to start without its first processes
        world.check(not process.peak, "worker-raised", error)
    except (Exception, asyncio.CancelledError) as error:
        world.check(process.is_closed(), "worker-raised", error)
    world.restart(process)


def _short_lived(number):
    buffer = np.array(number)
    asyncio.get_running_loop().call_soon(buffer.fill, -1)
    return buffer


class Handler:
    def __init__(self, process, queue):
        self._process, self._queue, self._world = process, queue, process.world

    def register(self):
        async def one(body: Any, delivery: Delivery) -> Any:
            [result] = await self._call([body], [delivery])
            return result

        async def task(number: int, intact: bool, prices=None) -> Any:
            if self._queue.has_untyped_argument:
                self._world.check(prices == {7: Decimal(f"{number}.10")}, "changed-body", prices)
                prices.clear()  # which no other attempt may notice
            return await one({"number": number, "intact": intact}, current_async_delivery())

        async def old_task(number: int, intact: bool, prices=None, old: bool = False) -> Any:
            return await task(number, intact, prices)

        async def new_task(number: int, intact: bool, prices=None, new: bool = False) -> Any:
            return await task(number, intact, prices)

        async def many(bodies: list[Any], deliveries: list[Delivery]) -> Any:
            entries = await self._call(bodies, deliveries)
            if isinstance(entries, Exception) or "named" not in self._world.features:
                return entries
            result = BulkResult()
            for body, entry in reversed(list(zip(bodies, entries, strict=False))):
                failures = BulkResult() if "chunks" in self._world.features and body["number"] % 2 else result
                (failures.fail if isinstance(entry, Exception) else result.succeed)(body, entry)
            return result

        queue, worker = self._queue, self._process.worker
        if self._world.plan.is_unlimited:  # a body has the key of its release, which the other release does not know
            body_type = dict[Literal["number", "intact", self._process.release], Any]
            one.__annotations__["body"] = body_type
            many.__annotations__["bodies"] = list[body_type]
        decorator, function = (worker.bulk_handler, many) if queue.size else (worker.handler, one)
        if queue.is_task:
            decorator, function = partial(worker.task, name="job", dead_letter_queue="dead"), task
            if self._world.plan.deploys:
                function = {"old": old_task, "new": new_task}[self._process.release]
        accepted = inspect.signature(decorator).parameters
        options = {name: value for name, value in (queue.options | {"size": queue.size}).items() if name in accepted}
        if queue.size and "flask" in self._world.features:
            options["middleware"] = False
        if "no-retries" in self._world.features:
            del options["retries"]
        decorator(queue=queue.name, **options, **queue.declared)(function)
        worker._bindings[-1].handlers[0].process = bool(queue.processes)  # the decorator refuses it for a coroutine
        if "uninterruptible" in self._world.features:
            worker._bindings[-1].handlers[0].is_interruptible = False

    async def _call(self, bodies, deliveries):
        self._process.in_function[self._queue.name] += 1
        try:
            return await self._act_out(bodies, deliveries)
        finally:
            self._process.in_function[self._queue.name] -= 1

    async def _act_out(self, bodies, deliveries):
        world, safety = self._world, self._world.safety
        jobs = [(world.plan.messages[body["number"]], each) for body, each in zip(bodies, deliveries, strict=True)]
        for body in bodies:
            world.check(body.pop("intact", False), "changed-body", body)
        if "flask" in world.features and not self._queue.processes:
            flask_app.on_call(world, deliveries)
        if sink := own_sink():  # the simulation runs with logging disabled
            sink.add(f"{deliveries[0].id} {deliveries[0].deliveries}")
        world.check(bool(sink) == ("logs" in world.features and not self._queue.size), "log-option", bodies)
        try:
            with safety.call(self._process, self._queue, jobs):
                try:
                    await self._do_work(jobs)
                except asyncio.CancelledError:
                    if (child := current_child.get()) and child.is_interrupted and child.is_alive:
                        await self._clean_up(deliveries)
                        return [None] * len(jobs)  # which must ack nothing
                    raise
        except asyncio.CancelledError:
            if current_child.get():
                raise
            if "threads" in world.features:
                safety.interrupted |= {delivery.receipt: delivery for delivery in deliveries}
                self._process.create_task(self._outlive(deliveries[0]))
            if "swallows" not in world.features:
                raise
            return [None] * len(jobs)
        # A job that has learned of its cancellation skips its work. It gets no verdict, so it must not be acked.
        looks = "uninterruptible" in world.features and not current_child.get() and jobs[0][0].number % 2
        if looks and len(jobs) == 1 and deliveries[0].cancelled:
            return [None]

        errors = [await self._refusal_of(*job) or self._error_of(*job) for job in jobs]
        if self._queue.size and {"returns", "named", "stops"} <= world.features:
            end = next((at + 1 for at, error in enumerate(errors) if isinstance(error, PauseQueue)), None)
            jobs, errors = jobs[:end], errors[:end]
        returns_errors = self._queue.size and "returns" in world.features
        reported = errors if returns_errors else [next(filter(None, errors), None)]
        has_failed = any(error and not isinstance(error, RetryLater | PauseQueue) for error in reported)
        if has_failed and not current_child.get():
            self._process.garbage.failed_job = jobs[0][0]
        if any(errors) and not returns_errors:
            if len(jobs) == 1:
                safety.verdicts[deliveries[0].receipt] = "failed"
            error = next(filter(None, errors))
            if "returns-retry" in world.features and isinstance(error, RetryLater | Rejected | PauseQueue):
                return error if self._queue.size else [error]
            raise error
        for (message, delivery), error in zip(jobs, errors, strict=True):
            safety.on_verdict(message, delivery, has_failed=error or message.kind == "nacks")
        for (message, delivery), error in zip(jobs, errors, strict=True):
            transact = partial(delivery.transact, [Enqueue("out", [NewMessage(body=f"with {message.number}")])])
            settle = {"acks": delivery.ack, "nacks": delivery.nack, "transacts": transact}.get(message.kind)
            if error is None and settle is not None:
                await self._request(delivery, settle())
        results = [math.nan if message.has_bad_result(world.features) else message.result for message, _ in jobs]
        if "numpy" in world.features:
            results = [each if each is None else np.array(each)[()] for each in results]
        if "reuses" in world.features and not current_child.get():  # a real child pickles its result at once
            results = [each if each is None else _short_lived(each) for each in results]
        return [error or result for result, error in zip(results, errors, strict=True)]

    async def _clean_up(self, deliveries):
        """An interrupted job may take longer than it is allowed to, and then tries to ack."""
        self._world.trace(self._process.name, "cleans up")
        await asyncio.sleep(self._process.random.choice([0.01, plan.CLEANUP_SECONDS - 1, 1e6]))
        for delivery in deliveries:
            with suppress(LeaseLost):
                await delivery.ack()
                self._world.check(False, "acked-in-cleanup", delivery)

    async def _outlive(self, delivery):
        """A thread tries the guards of a critical step, during or after the worker's nack or release."""
        await asyncio.sleep(self._process.random.choice([0.002, 0.02, 3.0]))
        self._world.check(delivery.lost, "not-told", delivery)
        for guard in delivery.extend, partial(delivery.report, "late"):
            with suppress(LeaseLost):
                await guard()
                self._world.check(False, "not-told", delivery)

    def _acts_out_kind(self, message, delivery):
        if message.kind == "poison" and "erratic" in self._world.features:
            return delivery.failures % 2 == message.number % 2
        if message.kind == "stalls" and self._queue.size:
            return False
        return message.kind not in ("hangs", "stalls") or not delivery.failures

    async def _do_work(self, jobs):
        world, queue = self._world, self._queue
        if world.broken_workers.is_broken(self._process, queue) and jobs[0][0].kind != "probe":
            world.safety.verdicts[jobs[0][1].receipt] = "failed"
            world.safety.failed_by_worker.add(jobs[0][1].receipt)
            raise OSError(_URL)
        if "checkpoints" in world.features and not queue.size and jobs[0][0].kind != "probe":
            await self._request(jobs[0][1], self._save_checkpoint(*jobs[0]))
        kinds = {message.kind for message, delivery in jobs if self._acts_out_kind(message, delivery)}
        slow_seconds = plan.TIMEOUT_SECONDS - 1 if "hangs" in world.features else plan.SLOW_SECONDS
        seconds = {"hangs": 1e6, "probe": PROBE_SECONDS, "slow": slow_seconds}
        longest = max(message.long_seconds for message, _ in jobs)
        try:
            await self._work_for(
                jobs, max(longest, *(seconds.get(kind, queue.call_seconds) for kind in kinds | {"good"}))
            )
            if "stalls" in kinds:
                await self._stall(*jobs[0])
        except asyncio.CancelledError:
            if "executors" in world.features and kinds & {"hangs", "stalls"} and not current_child.get():
                world.locks.leave_thread(self._process, queue, jobs)
            raise
        world.check(queue.size or not lease_of(jobs[0][1]).is_lost, "runs-without-lease", jobs[0][0])
        if not current_child.get():
            world.safety.check_notices(jobs)
        if "poison" in kinds:
            if child := current_child.get():
                child.die()
            else:
                acting = [message for message, delivery in jobs if self._acts_out_kind(message, delivery)]
                next(message for message in acting if message.kind == "poison").crashes += 1
                world.restart(self._process)
            await self._process.create_future()

    async def _work_for(self, jobs, seconds):
        while "stalls" in self._world.features and not self._queue.size and seconds > plan.HEARTBEAT_SECONDS:
            await asyncio.sleep(plan.HEARTBEAT_SECONDS)
            jobs[0][1].heartbeat()
            seconds -= plan.HEARTBEAT_SECONDS
        await asyncio.sleep(seconds)

    async def _stall(self, message, delivery):
        delivery.heartbeat()
        await asyncio.sleep(plan.PROGRESS_SECONDS + 0.2)
        self._world.check(False, "stall-unnoticed", message)

    async def _save_checkpoint(self, message, delivery):
        def step() -> int:
            self._world.check(not message.has_checkpoint, "checkpoint-repeated", message)
            return message.number

        self._world.check(delivery.progress == "saved" or not message.has_checkpoint, "progress-lost", message)
        self._world.check(await acheckpoint("step", step) == message.number, "checkpoint-changed", message)
        await delivery.report("saved")
        message.has_checkpoint = True

    async def _request(self, delivery, request):
        """A job whose own request fails or is slow may fail, whatever the kind of its message."""
        verdicts, began = self._world.safety.verdicts, self._world.now
        verdict, verdicts[delivery.receipt] = verdicts[delivery.receipt], "unknown"
        await request
        if self._world.now - began < 0.9:
            verdicts[delivery.receipt] = verdict

    async def _refusal_of(self, message, delivery):
        if message.kind == "rejected" and "refused-acks" in self._world.features and not delivery.lost:
            try:
                await delivery.ack(result=math.nan)
            except ValueError as refusal:
                return refusal
        return None

    def _error_of(self, message, delivery):
        if message.kind.startswith("pauses") and not message.has_paused:
            message.has_paused = True
            return PauseQueue(plan.PAUSE_SECONDS, group=message.kind == "pauses-group")
        if message.kind == "rejected":
            return KeyError(_URL) if "retry-on" in self._world.features else Rejected(_URL)
        if message.kind == "flaky" and not delivery.failures and "retry-later" in self._world.features:
            return RetryLater(delay_seconds=plan.BACKOFF_SECONDS)
        fails = message.kind in ("bad", "poison") or (message.kind == "flaky" and not delivery.failures)
        return OSError(_URL) if fails or self._world.now < self._world.dependency_down_until else None
