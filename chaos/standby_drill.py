"""The steps of the standby drill: add a distant standby, lose the main site, recover, and let the old site return.

`Runner` calls them between the phases of a run of the workload `standby`. The drill uses the same commands as an
operator. Its checkers are in `checkers/standby.py`.
"""

import asyncio
import re
import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Final

import msgspec

from raftq.chaos.clusters.cluster import LinkDegradation
from raftq.chaos.clusters.local import LocalCluster
from raftq.chaos.history import Fault, Recovery, Writer
from raftq.chaos.probes import Probes
from raftq.common.node_process import RAFTQ

#: The mean delay between the sites, in each direction.
DELAY_SECONDS: Final = 0.1
RECOVERED_CLUSTER_ID: Final = "recovered"
_WAIT_SECONDS: Final = 60.0
#: Part of the line that an old voter logs when the new cluster refuses it.
_REFUSAL: Final = f"this node to {RECOVERED_CLUSTER_ID!r}"
_REPORTED_TIME: Final = re.compile(r"acknowledged before (\S+ \S+) UTC")


class StandbyDrill:
    def __init__(self, cluster: LocalCluster, probes: Probes, history: Writer, log: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._probes = probes
        self._history = history
        self._log = log
        self._voters = list(cluster.nodes)
        [self._standby] = cluster.standbys

    async def add_standby(self) -> None:
        """Start the standby, add it to the cluster, and delay its links."""
        address = await self._cluster.start_empty(self._standby)
        url = self._cluster.url(self._voters[0])
        await self._probes.wait_ready(self._voters[0])
        await _run_raftq("cluster", "add", self._standby, "--standby", "--peer-address", address, "--url", url)
        await self.delay_links()

    async def delay_links(self) -> None:
        links = [link for voter in self._voters for link in ((voter, self._standby), (self._standby, voter))]
        await self._cluster.degrade(links, LinkDegradation(delay_seconds=DELAY_SECONDS))

    async def lose_site(self, fault_id: int) -> None:
        """Kill all voters at once, and make the standby the only node of a new cluster."""
        cluster = self._cluster
        standby = self._standby
        self._log(f"  standby: the site is lost ({', '.join(self._voters)})")
        fault = Fault(id=fault_id, nemesis="standby", what="loss of the site", nodes=self._voters, phase="begin")
        lost_at = self._history.write(fault).at
        lost_at_wall = time.time()
        # Cut the links first, so that the data that is still delayed in the proxies does not reach the standby.
        links = [(voter, standby) for voter in self._voters]
        await cluster.cut(links)
        await asyncio.gather(*map(cluster.kill, self._voters))
        await cluster.stop(standby)
        await cluster.heal()
        data = str(cluster.data(standby))
        output = await _run_raftq("recover", "--data", data, "--cluster-id", RECOVERED_CLUSTER_ID, "--yes")
        reported = _REPORTED_TIME.search(output)
        assert reported is not None, output
        data_until_wall = datetime.fromisoformat(reported[1]).replace(tzinfo=UTC).timestamp()
        self._history.write(Recovery(lost_at=lost_at, data_until=lost_at + data_until_wall - lost_at_wall))
        await cluster.start_recovered(standby, RECOVERED_CLUSTER_ID)
        await self._probes.wait_ready(standby)
        self._history.write(msgspec.structs.replace(fault, phase="end"))

    async def return_old_site(self) -> list[str]:
        """Start the lost voters, and stop them again once they have met the new cluster. Return what went wrong."""
        cluster = self._cluster
        self._log("  standby: the old site returns")
        await asyncio.gather(*map(cluster.start, self._voters))
        try:
            await asyncio.gather(*map(self._probes.wait_ready, self._voters))
            async with asyncio.timeout(_WAIT_SECONDS):
                while not any(_REFUSAL in cluster.log(old).read_text() for old in self._voters):
                    await asyncio.sleep(0.05)
            await asyncio.gather(*map(self._probes.wait_ready, [*self._voters, self._standby]))
        except TimeoutError:
            return ["after the old site had returned, the two clusters did not both refuse each other and keep working"]
        finally:
            await asyncio.gather(*map(cluster.kill, self._voters))
        return []


async def _run_raftq(*arguments: str) -> str:
    """Run a `raftq` command, and return its output. Raises RuntimeError if it fails."""
    pipe = asyncio.subprocess.PIPE
    stdout = asyncio.subprocess.STDOUT
    process = await asyncio.create_subprocess_exec(*RAFTQ, *arguments, stdout=pipe, stderr=stdout)
    try:
        output = (await process.communicate())[0].decode()
    finally:
        if process.returncode is None:
            process.kill()
    if process.returncode:
        raise RuntimeError(f"raftq {' '.join(arguments)} failed: {output}")
    return output
