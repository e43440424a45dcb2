"""A value arrives as it was handed over, or is refused: on every road, and in threads, coroutines and processes.

A refusal is visible, and repeats no finished work. ROAD_SEEDS=2000 runs more seeds.
"""

import asyncio
import json
import os
from collections import defaultdict

import pytest

from raftq import AsyncClient, JobFailed, Refused
from raftq.queues.commands import VERSION_MAX
from tests.client.memory_node import URL, MemoryNode
from tests.client.values.generated_values import NEEDS_ANNOTATION, describe, generate
from tests.client.values.road_program import ROADS, VARIABLE, Program, expected_text
from tests.worker.helpers import at_work
from tests.worker.modes import MODES

#: One worker gets this many values, so that a process starts only once for all of them.
WORKER_SEEDS = 20
QUICK_SEEDS = 4
#: These have found faults: with bytes for a `str`, with bodies without an encoding, and with iterators.
KEPT_SEEDS = [24, 51, 58, 203, 247]


def runs():
    yield from (pytest.param(mode, range(QUICK_SEEDS), id=mode) for mode in ("coroutine", "thread"))
    for first in range(0, int(os.environ.get("ROAD_SEEDS", "200")), WORKER_SEEDS):
        tier = pytest.mark.extended if first else pytest.mark.slow
        seeds = [*range(first, first + WORKER_SEEDS), *([] if first else KEPT_SEEDS)]
        for mode in MODES:
            yield pytest.param(mode, seeds, marks=tier, id=f"{mode}-from-{first}")


async def start_trips(program):
    """Return the functions that read results, by trip."""
    readers = {}
    for seed, roads in program.roads.items():
        for road in ROADS:
            trip = f"{seed} {road}"
            try:
                readers[trip] = await getattr(roads, road)({"attributes": {"trip": trip}})
            except (Refused, TypeError, ValueError) as error:
                program.note(trip, "refused", repr(error))
    return {trip: read for trip, read in readers.items() if read is not None}


async def work_off(program):
    """Run all jobs. What is left in a queue is a dead letter, or waits for a release that can read it."""

    async def is_busy(queue):
        stats = await program.client.stats(queue)
        return stats["ready"] or stats["leased"]

    async with at_work(program.worker), asyncio.timeout(90):
        for queue in program.queues:
            while await is_busy(queue):
                await asyncio.sleep(0.02)

    for queue in await program.client.queues():
        async for message in program.client.find(queue["name"]):
            if message.state != "acked":
                reason = message.dead_letter.reason if message.dead_letter else message.state
                program.note(message.attributes["trip"], "refused", reason)


async def read_results(program, readers):
    for trip, read in readers.items():
        try:
            program.note(trip, "arrived", describe(await read()))
        except (JobFailed, TypeError, ValueError) as error:
            program.note(trip, "refused", repr(error))


def complaint(seed, road, events):
    """Return what is wrong with the events of a trip, or None."""
    for text in events["arrived"]:
        if text != (expected := expected_text(seed, road)):
            return f"{expected} has arrived as {text}"
    if len(events["worked"]) > 1 or len(events["reported"]) > 2:
        return "finished work was repeated"

    if events["refused"]:
        harmless = set() if road == "argument_without_annotation" else {NEEDS_ANNOTATION}
        return None if generate(seed).traits - harmless else f"it was refused: {events['refused'][0]}"
    arrivals = 2 if road == "checkpoint" else 1
    return None if len(events["arrived"]) == arrivals else f"it has arrived {len(events['arrived'])} times"


@pytest.mark.sweep
@pytest.mark.parametrize(("mode", "seeds"), list(runs()))
async def test_a_value_arrives_as_it_was_handed_over_or_is_refused(mode, seeds, tmp_path, monkeypatch):
    arguments = [mode, list(seeds), str(tmp_path / "journal")]
    monkeypatch.setenv(VARIABLE, json.dumps(arguments))
    async with AsyncClient(URL, transport=MemoryNode(VERSION_MAX)) as client:
        program = Program(*arguments, client)
        readers = await start_trips(program)
        await work_off(program)
        await read_results(program, readers)

    events = defaultdict(lambda: defaultdict(list))
    for trip, event, text in map(json.loads, program.journal.read_text().splitlines()):
        events[trip][event].append(text)

    found = {(seed, road): complaint(seed, road, events[f"{seed} {road}"]) for seed in seeds for road in ROADS}
    complaints = [
        f"{road}, seed {seed} {sorted(generate(seed).traits)}: {text}" for (seed, road), text in found.items() if text
    ]
    assert not complaints, "\n".join(complaints)
