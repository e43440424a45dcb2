"""Simulated runs in which any survivor is recovered, including a deposed leader and its standby.

At random moments around a fault, every data folder is copied, as a crash would leave it. The cluster goes on as the old
site. In the end, the real code recovers each copy, and selects the stranded messages. Together they must cover every
message that was confirmed and not finished.

    python -m tests.chaos.simulation.recoveries FIRST_SEED COUNT
"""

import asyncio
import shutil
import sys
from collections import Counter
from contextlib import closing
from itertools import count
from pathlib import Path
from unittest.mock import patch

import msgspec

from raftq.chaos.simulation import containment_faults, simulation
from raftq.chaos.simulation.clients import SimClient
from raftq.chaos.simulation.faults import Fault
from raftq.chaos.simulation.history import Violation
from raftq.chaos.simulation.run_results import Options, Result
from raftq.cli.backups import stranded_messages
from raftq.cli.backups.restore_queue import open_backup
from raftq.client.models import Recovery
from raftq.node import identity
from raftq.node.offline import offline_backup, recovery
from raftq.node.old_site import records
from raftq.queues import commands, message_format
from raftq.storage.environment import Environment

QUEUE = "default/kept"
_SECONDS = 9.0
#: Cluster time is estimated from round trips, so it can differ from the true time by this much.
_CLOCK_ERROR_MS = 100


class RecoverySimulation(simulation.Simulation):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._rng = rng = self.scheduler.rng_for("recoveries")
        self._seconds, self._operations = _SECONDS, 0
        self.faults = [Fault(0.5, "add_standby")]
        self.faults += [Fault(at + rng.random(), "split") for at in (3.0, 6.0)]
        self.nemesis.injectors["split"] = self._split
        #: Body -> the true Unix time of its confirmation, in milliseconds.
        self._confirmed, self._finished, self._serial = {}, set(), count()
        self._survivors = []

    def run(self):
        for name in self._names:
            self.clients.call_soon(self.workload.start_session, self._produce(name))
        self.clients.call_soon(self.workload.start_session, self._consume())
        super().run()
        for folder, name in self._survivors:
            self.run_check(self._check_recovery, folder, name)

    def _client(self, name):
        return SimClient(self.workload, name, self.scheduler.rng_for(name), 0.0)

    async def _produce(self, node):
        async def enqueue(body):
            client._node = node
            command = commands.Enqueue(QUEUE, [commands.EnqueuePart(0, None, _pack(body))])
            if await client._attempt_write(command, commands.encode(command), 1.0) is not None:
                self._confirmed[body] = 1000 * self.nodes[node].true_wall_time()

        client = self._client(f"p-{node}")
        while self.scheduler.now < _SECONDS:
            self.workload.start_session(enqueue(b"%d" % next(self._serial)))
            await asyncio.sleep(self._rng.choice([0.02, 0.05, 0.1]))

    async def _consume(self):
        client = self._client("consumer")
        while self.scheduler.now < _SECONDS:
            if (op := await client._write(commands.Lease(QUEUE, 1))) is not None and op.messages:
                self._finished.add(message_format.unpack_message(op.messages[0].data).body)
                await client._write(commands.Ack(QUEUE, op.reply.queue_number, [client._receipts(op.reply)]))
            await asyncio.sleep(0.2)

    def _split(self):
        """Cut off or freeze the leader, alone or with its standby, and copy the folders while that goes on."""
        rng, lasts = self._rng, self._rng.uniform(1.0, 2.0)
        if (leader := self.leader()) is None:
            return
        side = [leader.id, *(self.standbys() if rng.random() < 0.7 else ())]
        self.nemesis._partition(side, lasts, rng.random() < 0.5)
        if rng.random() < 0.4:  # the leader wakes up, and appends while it still believes that it leads
            self.nemesis._pause(leader.id, rng.uniform(0.5, 0.9))
        self.scheduler.after(rng.uniform(0.0, lasts + 0.5), self._copy_folders, [rng.choice(self.members())])
        self.scheduler.after(lasts - 0.01, self._copy_folders, side)

    def _copy_folders(self, names):
        for name in names:
            if (node := self.nodes[name]).has_tables and node.applied_index > 1:
                folder = self.folder / f"survivor-{len(self._survivors)}"
                shutil.copytree(node.folder, folder)
                self._survivors.append((folder, f"{name} at {self.scheduler.now:.3f}"))
                self.nemesis.fault_counts[f"recovered {'standby' if name in self.standbys() else 'voter'}"] += 1

    def _check_recovery(self, folder, name):
        record, recovered = _recover(folder, name.partition(" ")[0])
        since_ms = stranded_messages.first_missing_ms(record)
        stranded = _bodies(stranded_messages.stranded_since(self._live_members()[0].view(), QUEUE, since_ms))
        lacking = self._confirmed.keys() - self._finished - recovered
        if missing := lacking - stranded:
            raise Violation("no stranded message is left out", f"a recovery of {name} loses {sorted(missing)}")
        if early := [body for body in lacking if self._confirmed[body] < record.point_ms - _CLOCK_ERROR_MS]:
            raise Violation("the recovery point is true", f"a recovery of {name} lacks {sorted(early)}")
        self.nemesis.fault_counts["stranded"] += len(lacking)


def _recover(folder: Path, node: str) -> tuple[Recovery, set[bytes]]:
    """Return the record of the recovery, and the messages of the new cluster."""
    with closing(Environment(folder)) as environment:  # a simulated node has an identity of another form
        environment.append({identity.IDENTITY_KEY: identity.encode(identity.Identity("old", node, node, 1))})
    recovery.recover(folder, "new", f"{node}:1", 0)
    [record] = records.read_recoveries(folder, "new")
    offline_backup.write([folder], file := folder.with_suffix(".backup"))
    with open_backup(file) as view:
        return msgspec.convert(record, Recovery, from_attributes=True), _bodies(view.copy(QUEUE, 0))


def _pack(body):
    return message_format.pack([message_format.pack_message(body)])


def _bodies(copy):
    return {message_format.unpack_message(item.message.data).body for item in (copy.messages if copy else ())}


def run(seed: int) -> Result:
    with patch.object(simulation, "Simulation", RecoverySimulation):
        return simulation.run(seed, Options(weather=containment_faults.STANDBYS, operations=1_000))


def main(first: int, seeds: int) -> None:
    counts, failed = Counter(), 0
    for seed in range(first, first + seeds):
        result = run(seed)
        counts.update({kind: n for kind, n in result.faults.items() if kind.startswith(("recovered", "stranded"))})
        if result.failure is not None:
            failed += 1
            print(f"seed {seed}: {result.failure.invariant}: {result.failure.details}", flush=True)
    print(f"{seeds} seeds, {failed} failed; {', '.join(f'{kind}: {n}' for kind, n in sorted(counts.items()))}")
    sys.exit(bool(failed))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
