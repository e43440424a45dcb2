"""One run of the swarm test. Its seed alone decides the commands, features, limits and machine versions."""

from random import Random
from typing import Any

from raftq.chaos.simulation.reference import table_audit
from raftq.queues import commands as c
from raftq.replication.commands import SetVersion, Void
from tests.queues.swarm import drain, limits, message_commands, other_commands, queue_commands, reads  # noqa: F401
from tests.queues.swarm.cold import ColdReplicas
from tests.queues.swarm.replicas import Replicas
from tests.queues.swarm.themes import COLD_THEMES, THEMES
from tests.queues.swarm.workload import GENERATORS, Workload

ENTRIES = 150
#: The older machine versions that a run can begin in. Release 0.4.0 has version 10, and a restore begins in 11.
OLD_VERSIONS = (10, *range(10, c.VERSION_MAX))
_AUDIT_EVERY = 30
_SMALL_STEPS_MAX = 60
_HOUR_MS = 3_600_000


class Run:
    def __init__(self, seed: int, *, is_cold: bool = False) -> None:
        self.seed, self.replicas, self._is_cold = seed, ColdReplicas() if is_cold else Replicas(), is_cold
        self._random = random = Random(seed)
        theme = random.choice(COLD_THEMES if is_cold else THEMES)
        self.load = Workload(random, self.replicas, theme.rates, mixes_waits=is_cold)
        share = random.choice([0.5, 0.9, 1])
        self.limits = {name: random.choice(small) for name, small in limits.STEP_LIMITS.items()}
        self.limits = {name: value for name, value in self.limits.items() if random.random() < share}
        self._weights = {
            kind: one.weight * theme.factors.get(kind, random.choice([0.3, 1, 3] if one.essential else [0, 0, 1, 1, 4]))
            # The order of GENERATORS depends on which test file was imported first.
            for kind, one in sorted(GENERATORS.items(), key=lambda item: item[0].__name__)
        }
        #: The entry before which the newest version begins. ENTRIES: never.
        self._switch_at = random.choice([0, 0, 0, random.randrange(ENTRIES), random.randrange(ENTRIES), ENTRIES])
        self._catch_up_rate = random.choice([0, 0.02, 0.06])
        self._first_version = random.choice(OLD_VERSIONS) if self._switch_at else c.VERSION_MAX

    def check(self) -> None:
        """Raises whatever the state machine or a check raises, with a note that says how to repeat the run."""
        try:
            with limits.shrunk(self.limits):
                self._run()
        except Exception as error:
            command = f"make swarm {'COLD=1 ' * self._is_cold}SEED={self.seed}"
            error.add_note(f"Seed {self.seed} failed in entry {self.replicas.index}: {command}")
            raise

    def _run(self) -> None:
        random, replicas, load = self._random, self.replicas, self.load
        self._apply([SetVersion(self._first_version)])
        self._apply([queue_commands.define(load, c.DefineQueueWithOptions, queue) for queue in load.queues])  # type: ignore[call-arg]
        self._apply([c.DefineTopic(other_commands.TOPIC)])
        for at in range(ENTRIES):
            if at and at == self._switch_at:
                self._apply([SetVersion(c.VERSION_MAX)])
            self._step()
            if at % _AUDIT_EVERY == _AUDIT_EVERY - 1:
                self._audit()
            elif random.random() < self._catch_up_rate:
                self._catch_up(random.choice([0, 0, 0, 70_000, _HOUR_MS, 25 * _HOUR_MS]))
        for quarantine in load.view.quarantines():
            self._apply([c.LiftQuarantine(quarantine.owner)])
            if quarantine.owner in [left.owner for left in load.view.quarantines()]:  # a move is unfinished
                self._apply([c.PurgeQueue(quarantine.owner.removeprefix("queue ")), c.LiftQuarantine(quarantine.owner)])
        self._weights[Void] = 0
        # What is kept for a day is due alone in the end, so that the small steps reach it.
        replicas.advance(_HOUR_MS)
        replicas.do(c.Expire())
        replicas.advance(23 * _HOUR_MS)
        replicas.do(c.Expire())
        self._catch_up(2 * _HOUR_MS, audit_rate=1)
        if random.random() < 0.7:
            drain.consume(replicas, from_version_10=self._first_version == 10)
            self._audit()
        drain.delete_all(replicas)
        self._audit()

    def _step(self) -> None:
        random, load = self._random, self.load
        self.replicas.advance(random.choice([0, 1, 1, 10, 60, 1_200]))
        kinds = [kind for kind in self._weights if getattr(kind, "since", 1) <= load.view.version]
        chosen = random.choices(kinds, [self._weights[kind] for kind in kinds], k=random.choice([1, 1, 2, 5]))
        self._apply([command for kind in chosen if (command := GENERATORS[kind].generate(load, kind)) is not None])
        if random.random() < 0.05:
            self.replicas.restart_follower()
        if random.random() < 0.04:
            reads.read_all(load)

    def _catch_up(self, ms: int, audit_rate: float = 0.1) -> None:
        """Let time pass, and do all that is due, as a leader does. Audits and commands come between the steps."""
        self.replicas.advance(ms)
        for _ in range(_SMALL_STEPS_MAX):
            expired = self.replicas.do(c.Expire(self._random.choice([2, 3])))
            if not expired.more:
                break
            if expired.records_removed and self._random.random() < audit_rate:
                self._audit()
            if self._random.random() < 0.15:
                self._step()
        else:
            self.replicas.do(c.Expire())
        self._audit()

    def _apply(self, entry: list[Any]) -> None:
        for command, outcome in zip(entry, self.replicas.apply(entry), strict=True):
            self.load.observe(command, *outcome)

    def _audit(self) -> None:
        if self.replicas.is_flushed:
            table_audit.check(self.replicas.tables, from_version_10=self._first_version == 10)
