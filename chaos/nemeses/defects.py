"""The nemesis that plants a defect in the state machine, for one queue, and then acts as the operator."""

from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Final

from raftq.chaos.nemeses.nemesis import NemesisContext, nemesis
from raftq.chaos.nemeses.victim_queue import VictimQueue, retry_until, victim_queue
from raftq.client.errors import NotFound

#: For each fault of a run: where the defect is, and whether the messages are moved out before it is fixed. There are
#: three, because a cluster voids at most three entries an hour by itself.
_FAULTS: Final = (("command", True), ("timer", False), ("timer", True))


@nemesis(
    "a defect in one queue's command or timer, three times; the queue is moved, or its quarantine is lifted",
    seconds=(1.0, 3.0),
    times=len(_FAULTS),
    needs=("defects",),
    alarms=("halt", "void"),
)
async def plant_defect(context: NemesisContext) -> AsyncIterator[None]:
    kind, moves = _FAULTS[context.number]
    name = f"defective-{context.number + 1}"
    context.record_fault(f"a defect in a {kind} of {name}", list(context.cluster.nodes))
    context.cluster.set_defect(f"{kind} {name}")
    async with victim_queue(context, name) as victim:
        # The quarantine must also keep messages that are delayed, have another priority, or are leased.
        await victim.enqueue(10, delay_seconds=3.0)
        await victim.enqueue(10, priority=5)
        await victim.lease(5, 5.0)
        await retry_until(f"{name} is quarantined", lambda: _provoke(context, victim, kind))
        if await victim.enqueue(1):
            context.report_error(f"{name} accepted a message during its quarantine")
        yield
        if moves:
            await _move(victim, name, f"{name}-rescued")
        context.cluster.set_defect("")
        await retry_until(f"the quarantine of {name} is lifted", lambda: _lift(victim))
        if moves:  # the checkers expect each message in the queue that it was sent to
            await _move(victim, f"{name}-rescued", name)


async def _provoke(context: NemesisContext, victim: VictimQueue, kind: str) -> bool:
    """Use the queue in a way that reaches the defect. Return whether there is a quarantine, which follows a void."""
    if found := await victim.api.quarantines():
        blamed = [(quarantine.kind, quarantine.name, quarantine.error) for quarantine in found]
        if blamed != [("queue", victim.name, "PlantedDefect")]:
            context.report_error(f"the defect is in {victim.name}, but the quarantines are {blamed}")
        return True
    await victim.enqueue(5)
    await victim.lease(3, 5.0, then="ack")
    await victim.lease(3, 0.5, then="nack" if kind == "command" else None)
    return False


async def _move(victim: VictimQueue, source: str, target: str) -> None:
    async def step() -> bool:
        return (await victim.api.move_messages(source, to=target)).done

    await retry_until(f"{source} is moved to {target}", step)


async def _lift(victim: VictimQueue) -> bool:
    with suppress(NotFound):  # an earlier attempt has lifted it
        await victim.api.lift_quarantine(victim.name)
    return True
