"""Searches the states of a world breadth first, so that the first violation has a shortest run."""

import gc
from collections import deque
from dataclasses import dataclass

from tests.replication.explorer import node
from tests.replication.explorer.cluster import Cluster, check


@dataclass
class Result:
    states: int = 1
    healed: int = 0
    #: All runs of this many moves were tried. None if no state is left.
    depth: int | None = 0
    #: Violations that appeared only because states were merged.
    false_alarms: int = 0
    violation: Exception | None = None
    run: tuple = ()

    def __str__(self):
        counts = f"{self.states:,} states, {self.healed:,} healed, {self.false_alarms} false alarms"
        if self.violation:
            return f"{counts}, {self.violation!r} after" + "".join(f"\n    {move}," for move in self.run)
        return f"{counts}, complete" if self.depth is None else f"{counts}, all runs of {self.depth} moves"


def search(world, goes_on, heal_every=10):
    """Search while `goes_on(result)` is true. Healing is slow, so it is tried only from every `heal_every`th state."""
    node.forget()  # a test may have changed the engine since its events were cached
    gc.disable()  # the caches hold millions of objects without cycles
    try:
        return _search(world, goes_on, heal_every)
    finally:
        node.forget()
        check.cache_clear()
        gc.enable()


def _search(world, goes_on, heal_every):
    first, result, expanded = world.start(), Result(), 0
    seen, queue = {first.key()}, deque([(first.merged_state(), ())])
    while queue:
        state, run = queue.popleft()
        result.states, result.depth = len(seen), len(run)
        if not goes_on(result):
            return result
        heals = [("heal",)] if expanded % heal_every == 0 else []
        expanded += 1
        result.healed += len(heals)
        for move in (*heals, *world.moves(Cluster(*state))):
            try:
                cluster = Cluster(*state).play([move])
            except Exception:
                if violation := replay(world, (*run, move)):
                    result.violation, result.run = violation, (*run, move)
                    return result
                result.false_alarms += 1
                continue
            if move not in heals and (key := cluster.key()) not in seen:
                seen.add(key)
                queue.append((cluster.merged_state(), (*run, move)))
    result.depth = None
    return result


def replay(world, run):
    """Play the moves without merging any states. Return the violation or the engine's exception, if there is one."""
    try:
        world.start().play(run)
    except Exception as error:
        return error
    return None
