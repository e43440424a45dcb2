"""Consumers without a worker."""

import asyncio
from itertools import islice

import raftq
from tests.released.oracle.program import program


def note(run, delivery):
    run.seen.ran(str(delivery.body))
    run.seen.arrived(str(delivery.body), (delivery.deliveries, delivery.failures, delivery.attributes, delivery.group))


@program
def blocking(run):
    queue = run.client.queue(run.queue())
    queue.enqueue("low", attributes={"size": 3})
    queue.enqueue("high", priority=9)
    queue.enqueue({"bytes": b"\xff"}, group="ada")

    with queue.consume(prefetch=0) as consumer:
        for delivery in islice(consumer, 3):
            with delivery:
                note(run, delivery)
                run.seen.arrived("order", delivery.body)
    run.note_messages_left()


@program
def asynchronous(run):
    async def main():
        async with raftq.AsyncClient() as client:
            queue = client.queue(run.queue())
            for number in range(20):
                await queue.enqueue(number)

            async with queue.consume() as consumer:
                for _ in range(20):
                    async with await anext(consumer) as delivery:
                        note(run, delivery)

    asyncio.run(main())
    run.note_messages_left()


@program
def settlements(run):
    queue = run.client.queue(run.queue())
    queue.define(dead_letter_queue=run.queue("dead"), result_seconds=600)
    message = queue.enqueue("retried")

    with queue.consume(prefetch=0) as consumer:
        for settle in (
            lambda delivery: delivery.nack(delay_seconds=0),
            lambda delivery: delivery.release(),
            lambda delivery: delivery.ack(result={"total": 3}),
        ):
            delivery = next(consumer)
            note(run, delivery)
            settle(delivery)

        queue.enqueue("rejected")
        next(consumer).reject(reason="no address")

    run.seen.arrived("result", run.client.job(run.queue(), message.id).result)
    run.note_messages_left()


@program
def error_in_the_block(run):
    queue = run.client.queue(run.queue())
    queue.define(dead_letter_queue=run.queue("dead"), max_failures=1)
    queue.enqueue(1)

    with run.seen.catching("block"), queue.consume(prefetch=0) as consumer, next(consumer) as delivery:
        note(run, delivery)
        raise KeyError("address")
    run.note_messages_left()


@program
def closed_with_prefetched_messages(run):
    queue = run.client.queue(run.queue())
    for number in range(5):
        queue.enqueue(number)

    with queue.consume(prefetch=10) as consumer, next(consumer) as delivery:
        note(run, delivery)
    run.note_messages_left()


@program
def refused_calls(run):
    queue = run.client.queue(run.queue())
    with run.seen.catching("stats of no queue"):
        queue.stats()
    with run.seen.catching("invalid priority"):
        queue.enqueue(1, priority=10_000)
    with run.seen.catching("body without an encoding"):
        queue.enqueue(object())

    run.seen.arrived("duplicates", [queue.enqueue(1, dedup_id="once").duplicate for _ in range(2)])
