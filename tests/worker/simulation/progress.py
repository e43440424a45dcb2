"""The progress checks: messages start while a worker could run them. After the faults, the backlog drains within a
bound of calls and time, and all slots return.
"""

import asyncio
import math
from collections import Counter

from tests.worker.simulation import plan, program
from tests.worker.simulation.executors import LOCK_SECONDS

#: A message starts within this time while a worker has a free slot for it.
START_SECONDS = 8
#: With these features, a message may rightly wait beside a free slot.
HOLDS_MESSAGES = {*plan.FAULTS, "ordered", "max-leased", "breaker", "poison", "slow-start"}


async def watch_starts(world, queue):
    """Check that no job or queue holds up the new messages of this queue."""
    features = world.features
    # A list keeps its messages while it is split, and while it waits for a shared slot.
    holds_lists = queue.size and features & {*plan.KINDS, "total", "processes"}
    keeps_prefetch = "prefetch" in features and not (queue.processes or "total" in features)
    knows_groups = "executors" in features and "group-rate" not in features  # a lock holds up only its own group
    if features & (HOLDS_MESSAGES - {"ordered"} if knows_groups else HOLDS_MESSAGES) or holds_lists or keeps_prefetch:
        return
    rate_seconds = queue.settings.get("rate_seconds", 0)
    free_seconds = Counter()
    while not world.is_probing:
        calls = queue.calls
        await asyncio.sleep(1)
        waiting = [each for each in queue.messages if each.id and each.started_at is None and not each.may_be_removed]
        waiting = [each for each in waiting if _is_next_of_group(queue, each)]
        for process in world.workers():
            has_started = queue.calls > calls if rate_seconds else process.started_at[queue.name] > world.now - 1
            # Queues take turns, so each finished job of another queue frees a slot for the limited queue too.
            could_start = rate_seconds or _has_free_slot(world, process, queue)
            if process.sensor and process.running[queue.name] >= process.sensor.allowed(queue.name):
                could_start = False
            if world.broken_workers.stands_back(process, queue):  # the healthy worker must start these messages
                could_start = False
            fits = any(each.release in (None, process.release) for each in waiting)
            is_held_up = fits and could_start and not has_started and not world.is_probing
            free_seconds[process] = free_seconds[process] + 1 if is_held_up else 0
        bound = START_SECONDS + (2 * (rate_seconds + plan.BUSY_SECONDS) if rate_seconds else 0)  # one lease is wasted
        world.check(max(free_seconds.values(), default=0) <= bound, "held-up", waiting[:1])


def _is_next_of_group(queue, message):
    earlier = (each for each in queue.messages if each.group == message.group and each.number < message.number)
    return message.group is None or all(each.count("ack", "reject") for each in earlier)


def _has_free_slot(world, process, queue):
    running = process.running[queue.name]
    if queue.processes:
        return running < min(queue.options["concurrency"], queue.processes)
    in_loop = sum(process.running[each.name] for each in world.plan.queues if not each.processes)
    return running < queue.options["concurrency"] and in_loop < (world.plan.total_concurrency or math.inf)


async def check_drain(world):
    """Wait until the queues are empty. Return False if that takes too long."""
    queues = world.plan.queues
    calls_in_outage = [queue.calls * ("dependency" in world.features) for queue in queues]
    until, pause_seconds = world.now + _seconds_max(world), 0.3
    while True:
        await asyncio.sleep(pause_seconds := min(pause_seconds * 1.5, 10 + world.now / 20))
        stats = [await world.client_of(queue).stats(queue.name) for queue in queues]
        left = [(state, each[state]) for each in stats for state in ("ready", "delayed", "leased") if each[state]]
        if not left or world.now > until:
            break
    world.check(not left, "progress-time", left)
    for queue, excused in zip(queues, calls_in_outage, strict=True):
        calls, bound = queue.calls - excused, _calls_max(world, queue)
        world.check(calls <= bound, "progress-calls", f"{calls} for {len(queue.messages)} messages, bound {bound:.0f}")
    return not left


def _calls_max(world, queue):
    """Lists are a third full on average. An exception may cost a search of its list, and a fault one of each list."""
    features, retries = world.features, queue.options["retries"]
    size = 1 if features & {"ordered", "max-leased", "rate", "slow-rate"} else max(queue.size, 1)
    size = min(size, 5) if "trickle" in features else size
    attempts, search = retries + 2, 2 * math.log2(max(queue.size, 1)) + 1
    cheap = {"good", "slow", "acks", "transacts", "expires"} | ({"flaky"} if "returns" in features else set())
    troubled = sum(message.kind not in cheap for message in queue.messages)
    troubled += len(queue.messages) * queue.has_broken_worker
    lists = queue.options["concurrency"] * (1 + ("two-workers" in features))
    faults = 2 * len(features & set(plan.FAULTS) - {"lossy", "pause", "cancel", "cancel-batch"})
    faults += sum(message.crashes for message in world.plan.messages)
    last_attempts = sum(  # these run alone
        message.count("nack", None) >= retries + (not message.count("nack")) for message in queue.messages
    )
    return (
        10 + 3 * len(queue.messages) / size + troubled * (search + attempts) + faults * (lists + search) + last_attempts
    )


def _seconds_max(world):
    """One message at a time, plus all waits that the program has asked for."""
    seconds = 45.0 + 180 * ("breaker" in world.features) + plan.CAPACITY_SECONDS * ("capacity" in world.features)
    for queue in world.plan.queues:
        kinds, attempts = Counter(message.kind for message in queue.messages), queue.options["retries"] + 2
        calls = _calls_max(world, queue) + kinds.total()
        seconds += calls * (queue.call_seconds + queue.options.get("wait_seconds", 0) + 0.1)
        seconds += (kinds["hangs"] + kinds["stalls"] + kinds["slow"]) * plan.SLOW_SECONDS * 8
        seconds += kinds["poison"] * attempts * 35
        seconds += 2 * sum(min(message.thread_seconds, LOCK_SECONDS) for message in queue.messages)
        backoff_seconds = plan.BACKOFF_SECONDS * 2**attempts if "ordered" in world.features else 1
        seconds += (kinds.total() - kinds["good"]) * backoff_seconds
        seconds += kinds.total() * queue.settings.get("rate_seconds", 0)
        if long_seconds := sum(message.long_seconds for message in queue.messages):
            # Each crash repeats the long jobs, and so does the search of a list.
            crashes = 1 + attempts * sum(message.kind == "poison" for message in world.plan.messages)
            seconds += (long_seconds + queue.options["lease_seconds"]) * (crashes + 2 + 8 * bool(queue.size))
        if world.plan.deploys:  # in an ordered group, each job may need the next deployment
            deployments = kinds.total() if "ordered" in world.features else attempts + 2
            seconds += deployments * 3 * (max(plan.RELEASE_SECONDS) + 2)
        if queue.has_broken_worker:  # its repair, and the longest backoff
            seconds += plan.BROKEN_SECONDS + plan.BACKOFF_SECONDS * 2**plan.BROKEN_RETRIES
        if queue.processes:
            start_seconds = 80 if "slow-start" in world.features else 0.1
            seconds += 30 + start_seconds * (2 + calls / 7 + (kinds["poison"] + kinds["hangs"] + kinds["stalls"]) * 8)
    return seconds


async def check_slots(world, client, queue):
    """With enough slow messages, each worker must reach its concurrency again."""
    overrides = {name: 100_000 for name in ("max_leased", "rate_limit") if name in queue.declared}
    await client.queue(queue.name).define(dead_letter_queue="dead", **overrides)
    world.is_probing = True
    await asyncio.sleep(1.5 + plan.GRACE_SECONDS * world.plan.deploys)  # a worker that has just ended starts again
    workers, wanted = world.workers(), min(queue.options["concurrency"], world.plan.total_concurrency or math.inf)
    if queue.processes:
        wanted = min(queue.options["concurrency"], queue.processes)
        until = world.now + 120  # the longest start, and the longest pause between two starts
        while any(each.worker.counts.processes.ready_count < wanted for each in workers) and world.now < until:
            await asyncio.sleep(1)
    for process in workers:
        process.peak.clear()
    count = max(queue.size, 2) if queue.options.get("wait_seconds", 0) > 0.5 else 2  # a full list does not wait
    for _ in range(120):
        await program.enqueue(client, queue, [world.plan.add(queue, "probe") for _ in range(count)])
        await asyncio.sleep(0.3)
        if all(process.peak[queue.name] >= wanted for process in workers):
            break
    else:
        world.check(False, "slot-leak", ([process.peak for process in workers], wanted, queue.name))
    await client.pause(queue.name)
