"""The nemeses, which inject the faults of chaos runs. `NEMESES` lists them by name.

Start with `nemesis.py`, which defines the interface. `machines.py` has process, clock and disk faults, `network.py` has
partitions and slow links, and `data_loss.py` has damaged data folders and membership changes. `defects.py` and
`self_repair.py` test the containment of a defect and the repair of a damaged node, each on a `victim_queue.py`.
"""

import random
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Final

from msgspec.structs import replace

from raftq.chaos.alarms import OF_DAMAGE
from raftq.chaos.nemeses import data_loss, defects, machines, network, self_repair
from raftq.chaos.nemeses.nemesis import TARGETS, Nemesis, NemesisContext, Target, nemesis

NEMESES: Final[dict[str, Nemesis]] = {
    "kill": machines.kill,
    "pause": machines.pause,
    "partition": network.partition_nemesis("one of the cuts below, chosen again each time", *network.PARTITIONS),
    "halves": network.partition_nemesis("two sides", network.halves),
    "isolate": network.partition_nemesis("the leader cut off from the others, and not from clients", network.isolate),
    "bridge": network.partition_nemesis("two sides, and one node that sees both", network.bridge),
    "ring": network.partition_nemesis("each node sees only its neighbours", network.ring, nodes=5),
    "one-way": network.partition_nemesis(
        "a node that is heard and hears nothing, or hears and is not heard", network.one_way
    ),
    "flap": network.flap,
    "clients": network.partition_nemesis(
        "clients cut off from nodes that see each other", network.from_clients, needs=("links", "clients")
    ),
    "unplug": network.unplug,
    "loss": network.loss,
    "delay": network.delay,
    "throttle": network.throttle,
    "clock-jump": machines.jump_clock,
    "clock-drift": machines.drift_clock,
    "disk-full": machines.fill_disk,
    "disk-slow": machines.hang_disk,
    "squeeze": machines.squeeze,
    "squeeze-memory": machines.squeeze_memory,
    "bit-flips": data_loss.damage_nemesis(
        "flipped bits in the file of a stopped node",
        "flipped bits in the data",
        data_loss.flip_bits,
        refused=False,
        alarms=OF_DAMAGE,
    ),
    "truncation": data_loss.damage_nemesis(
        "the file of a stopped node cut off", "truncation of the data", data_loss.truncate, alarms=OF_DAMAGE
    ),
    "lost-data": data_loss.damage_nemesis(
        "the folder of a stopped node is gone", "loss of the data", data_loss.delete_folder
    ),
    "old-data": data_loss.restore_old,
    "members": data_loss.change_members,
    "rolling": machines.rolling_restart,
    "upgrade": machines.upgrade,
}
_SINGLE: Final = tuple(NEMESES.values())


def choose_mix(possible: list[Nemesis], rng: random.Random) -> list[Nemesis]:
    """Choose two or three nemeses to run together.

    At most one of them replaces a node. Such a nemesis holds `data_loss_lock` until its fault ends, and the chosen
    faults end together, so a second one would wait for the lock forever.
    """
    chosen = rng.sample(possible, rng.choice((2, 3)))
    replacing = [nemesis for nemesis in chosen if "data" in nemesis.needs]
    return [nemesis for nemesis in chosen if nemesis not in replacing[1:]]


def _mix_of(summary: str, candidates: list[Nemesis]) -> Nemesis:
    @nemesis(
        summary,
        uses=("clocks", "older"),
        exits=(*data_loss.EXIT_CODES, *machines.DISK_EXIT_CODES, machines.OUT_OF_MEMORY),
        alarms=tuple(alarm for candidate in candidates for alarm in candidate.alarms),
    )
    async def mixed(context: NemesisContext) -> AsyncIterator[None]:
        possible = [
            candidate
            for candidate in candidates
            if len(context.cluster.nodes) >= candidate.nodes
            and not any(map(context.cluster.why_unsupported, candidate.needs))
        ]
        chosen = choose_mix(possible, context.rng)
        async with AsyncExitStack() as stack:
            # A nemesis that needs "data" replaces a node when its fault ends, which works only if the other nodes are
            # healthy. The exit stack ends faults in reverse order, so start that nemesis first to make it end last.
            for candidate in sorted(chosen, key=lambda candidate: "data" not in candidate.needs):
                await stack.enter_async_context(candidate.inject(context))
            yield

    return mixed


NEMESES["mixed"] = _mix_of("two or three of these at once, chosen again each time", list(_SINGLE))
NEMESES["mixed-intact"] = _mix_of(
    "like mixed, but no file is damaged, so no node may raise an alarm",
    [single for single in _SINGLE if not single.alarms],
)
# These are in no mix, because a cluster handles only a few of them by itself, and only while all nodes respond.
NEMESES["defect"] = defects.plant_defect
NEMESES["self-repair"] = self_repair.damage_messages
# These last long enough to tell a client that recovers by itself from one that waits until the fault ends.
for _name in ("pause", "isolate", "clients"):
    NEMESES[f"long-{_name}"] = replace(NEMESES[_name], summary=f"like {_name}, for 9 to 12 s", seconds=(9.0, 12.0))


def parse_nemesis(text: str) -> tuple[str, Nemesis, Target | None]:
    """Parse `kill` or `kill:leader` into name, nemesis and target. Raises ValueError."""
    name, _, word = text.partition(":")
    if name not in NEMESES:
        raise ValueError(f"there is no nemesis {name}: choose from none, {', '.join(NEMESES)}")
    target = next((target for target in TARGETS if target == word), None)
    if word and target is None:
        raise ValueError(f"{text}: a target is one of {', '.join(TARGETS)}")
    return name, NEMESES[name], target
