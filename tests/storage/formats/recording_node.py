"""Runs a released raftq for `real_cluster.py`: `PYTHON recording_node.py FOLDER ARGUMENT...`.

The node writes the longest frame of each kind that it sends into FOLDER. The file FOLDER/defect says how a nack raises:
`always`, `once`, or with `damage`. This affects only queues whose names begin with `broken-` and that word. The imports
are those of the recorded release.
"""

import asyncio
import runpy
import sys
from pathlib import Path
from typing import Any

from raftq.queues import commands
from raftq.queues.command_base import HANDLERS
from raftq.replication.halts import promises
from raftq.replication.network import wire
from raftq.replication.verification.verifier import Verifier
from raftq.storage.errors import EnvironmentDamaged

#: Number of a call that this node has received -> its name.
_calls: dict[int, str] = {}


def name_of(sent: Any) -> str | None:
    """Return the file name for a frame, or None if the frame has nothing that an earlier release lacks."""
    match sent:
        case wire.Hello(reseed=wire.ReseedRequest()):
            return "hello-reseed"
        case wire.Hello(lane="work"):
            return "hello-work"
        case wire.Refusal(reseed=wire.ReseedDecision(state=state)):
            return f"refusal-reseed-{state}"
        case {"type": "append", "entries": [(_, entry), *_]} if promises.decision_in(entry):
            return "append-void"
        case {"type": "append", "acknowledged": _, "entries": [_]}:
            return "append-standby"
        case {"type": "append_answer", "replies": _}:
            return "append_answer"
        case {"type": "index", "commit": _}:
            return "index-standby"
        case {"type": "commands", "commands": [(command, *_), *_]}:
            return f"commands-{type(commands.decode(command)).__name__}"
        case {"type": "call", "name": name}:
            return f"call-{name}".replace(".", "_")
        case {"type": "result", "number": number, "error": error}:
            return f"{'error' if error else 'result'}-{_calls[number]}".replace(".", "_")
        case {"type": "digest_awaited" | "digest_running" | "verified" | "damaged" | "digest_asked" as kind}:
            return kind
        case {"type": "quarantine_asked" | "halt" | "standby_lags" | "outcomes" as kind}:
            return kind
        case {"type": "digest" | "sources" | "snapshot_offer" | "corrupt" as kind}:
            return kind
    return None


def record_frames(folder: Path) -> None:
    frame, message, on_begin = wire.frame, wire.message, Verifier._on_begin

    def recording_frame(value: Any) -> bytearray:
        data = frame(value)
        if (name := name_of(value)) and not ((file := folder / name).exists() and file.stat().st_size > len(data)):
            file.write_bytes(data)
        return data

    def noting_message(payload: memoryview) -> Any:
        found = message(payload)
        if found and found["type"] == "call":
            _calls[found["number"]] = found["name"]
        return found

    def on_begin_with_tick(self: Verifier, *arguments: Any) -> None:
        """A digest of so little data would end before the next tick, which sends `digest_running`."""
        on_begin(self, *arguments)
        asyncio.get_running_loop().call_soon(self.tick)

    wire.frame, wire.message, Verifier._on_begin = recording_frame, noting_message, on_begin_with_tick


def plant_defect(file: Path) -> None:
    failed: set[int] = set()

    def with_defect(handler: Any) -> Any:
        def defective(*arguments: Any) -> Any:
            _, meta, nack = arguments
            defect = file.read_text() if f"/broken-{file.read_text()}" in nack.queue else ""
            if defect == "damage":
                raise EnvironmentDamaged("a record has a wrong checksum")
            if defect == "always" or (defect == "once" and meta.index not in failed):
                failed.add(meta.index)
                raise KeyError
            return handler(*arguments)

        return defective

    for command in HANDLERS:
        if issubclass(command, commands.Nack):
            HANDLERS[command] = with_defect(HANDLERS[command])


if __name__ == "__main__":
    recordings = Path(sys.argv.pop(1))
    record_frames(recordings)
    plant_defect(recordings / "defect")
    runpy.run_module("raftq.cli", run_name="__main__")
