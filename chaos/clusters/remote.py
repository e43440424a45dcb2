"""A cluster under test that runs on other machines. Shell commands supplied by the user inject and undo each fault."""

import asyncio
import os
import signal
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from raftq.chaos.clusters.cluster import Capability, Cluster, DirectedLinks, LinkDegradation, NodeExit, Unsupported
from raftq.client.client import AsyncClient
from raftq.client.connection import environment
from raftq.client.connection.request_retries import Patience
from raftq.client.errors import NotApplied, OutcomeUnknown
from raftq.common.node_process import last_line

#: Capability -> the command-line options whose commands inject and undo that fault.
_COMMAND_OPTIONS: Final[dict[Capability, tuple[str, str]]] = {
    "kill": ("kill", "start"),
    "stop": ("stop", "start"),
    "pause": ("pause", "resume"),
    "links": ("cut", "reconnect"),
}
_COMMAND_SECONDS: Final = 30.0
_PATIENCE: Final = Patience(timeout_seconds=5.0)


class RemoteCluster(Cluster):
    """A cluster on other machines, whose faults are injected and undone by the user's shell commands.

    A fault that is already active on a node or link is not injected again. If two nemeses cause the same fault, it ends
    as soon as one of them undoes it.
    """

    kind = "remote"

    def __init__(self, folder: Path, urls: Mapping[str, str], commands: Mapping[str, str]) -> None:
        """urls: node -> URL. commands: option name, such as `kill` -> shell command."""
        self.nodes = list(urls)
        self.old_version_nodes = set()
        self.access = environment.access()
        self._folder = folder
        self._urls = urls
        self._commands = commands
        #: Active faults, as (name of the command that undoes the fault, node, source node of the cut link). The source
        #: is "" unless the fault is a cut link.
        self._faults: set[tuple[str, str, str]] = set()
        #: Node -> lock that is held while a command for that node runs.
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._closing = False

    def why_unsupported(self, capability: Capability) -> str | None:
        if capability not in _COMMAND_OPTIONS:
            return "no option has a command for that"
        missing = [f"--{name}" for name in _COMMAND_OPTIONS[capability] if name not in self._commands]
        return f"add {' and '.join(missing)}" if missing else None

    def url(self, node: str) -> str:
        return self._urls[node]

    def log(self, node: str) -> Path:
        """Return the file that collects the output of the fault commands for this node."""
        path = self._folder / f"{node}.log"
        path.touch()
        return path

    def is_up(self, node: str) -> bool:
        return ("start", node, "") not in self._faults

    async def poll_exits(self) -> list[NodeExit]:
        return []

    async def set_up(self) -> None:
        """Check that the cluster's members are exactly the configured nodes. Raises Unsupported."""
        _, token, ca_file = self.access
        for node, url in self._urls.items():
            async with AsyncClient(url, patience=_PATIENCE, token=token, ca_file=ca_file) as client:
                try:
                    members = sorted(member.id for member in (await client.cluster()).nodes)
                except (NotApplied, OutcomeUnknown) as error:
                    raise Unsupported(f"{node}: {error}") from error
            if members != sorted(self.nodes):
                raise Unsupported(f"the cluster has the nodes {', '.join(members)}: give the URL of each with --node")

    async def close(self) -> None:
        """Undo all faults, and leave the cluster running.

        Raises Unsupported if a command fails, but only after trying all.
        """
        self._closing = True
        ends = [self._undo(*fault) for fault in list(self._faults)]
        for error in filter(None, await asyncio.gather(*ends, return_exceptions=True)):
            raise error

    async def start(self, node: str) -> None:
        await self._undo("start", node)

    async def kill(self, node: str) -> None:
        await self._inject("kill", "start", node)

    async def stop(self, node: str) -> None:
        await self.resume(node)  # a paused node cannot stop
        await self._inject("stop", "start", node)

    async def pause(self, node: str) -> None:
        await self._inject("pause", "resume", node)

    async def resume(self, node: str) -> None:
        await self._undo("resume", node)

    async def cut(self, links: DirectedLinks) -> None:
        await asyncio.gather(*(self._inject("cut", "reconnect", target, source) for source, target in links))

    async def reconnect(self, links: DirectedLinks) -> None:
        await asyncio.gather(*(self._undo("reconnect", target, source) for source, target in links))

    async def degrade(self, links: DirectedLinks, degradation: LinkDegradation) -> None:
        raise NotImplementedError

    async def heal(self) -> None:
        await self.reconnect([(source, node) for end, node, source in self._faults if end == "reconnect"])

    async def _inject(self, command: str, end: str, node: str, source: str = "") -> None:
        async def cause() -> None:
            async with self._locks[node]:
                fault = end, node, source
                if self._closing or fault in self._faults or not (self.is_up(node) or command == "cut"):
                    return
                self._faults.add(fault)
                await self._run(command, node, source)
                if end == "start":
                    self._faults.discard(("resume", node, ""))

        # A shell command that has started may take effect even if its caller is cancelled. So let it finish; `close`
        # waits for it before undoing the fault.
        await asyncio.shield(cause())

    async def _undo(self, command: str, node: str, source: str = "") -> None:
        async def end() -> None:
            async with self._locks[node]:
                if (command, node, source) in self._faults:
                    await self._run(command, node, source)
                    self._faults.remove((command, node, source))

        await asyncio.shield(end())

    async def _run(self, name: str, node: str, source: str) -> None:
        """Run the shell command of the option `name` for this node. Raises Unsupported if it fails."""
        command = self._commands[name].replace("{node}", node).replace("{host}", self._host(node))
        if source:
            command = command.replace("{from}", self._host(source))
        with self.log(node).open("ab") as log:
            process = await asyncio.create_subprocess_shell(
                command, stdin=asyncio.subprocess.DEVNULL, stdout=log, stderr=log, process_group=0
            )
        try:
            async with asyncio.timeout(_COMMAND_SECONDS):
                code = await process.wait()
        except TimeoutError:
            os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
            raise Unsupported(f"--{name} did not end within {_COMMAND_SECONDS:.0f} s: {command}") from None
        if code:
            raise Unsupported(f"--{name} ended with {code}: {command}: {last_line(self.log(node))}")

    def _host(self, node: str) -> str:
        return urlsplit(self._urls[node]).hostname or ""
