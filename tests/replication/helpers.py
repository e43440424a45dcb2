from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

import msgspec

from raftq.queues import commands, versions
from raftq.replication.network import wire
from raftq.replication.proposals import LocalProposal, Proposals
from raftq.replication.replica_config import ReplicaConfig
from raftq.replication.stage_metrics import Stages
from raftq.replication.state_machine import NextEntry
from tests.support import recordings

#: A command of the replica itself.
OWN = LocalProposal(None, None)


def proposals(
    clock: Callable[[], float] = lambda: 0.0, schedule: Callable[[], None] = lambda: None, **limits: Any
) -> Proposals:
    config = ReplicaConfig(
        node_id="n1",
        cluster_id="c",
        node_uuid="u",
        boot=1,
        members={},
        peer_listen="",
        peer_address="",
        api_url="",
        version="0",
        **limits,
    )
    return Proposals(config, clock, Stages(), schedule)


def enter(pending: Proposals, index: int) -> list[bytes]:
    return pending.build_entry(NextEntry(1, index, 0))


def names(batch: list[bytes]) -> list[str]:
    return [commands.decode(one).queue for one in batch]  # type: ignore[union-attr]


FRAMES = recordings.unpacked(Path(__file__).parent / "frames")
PREVIOUS = list(versions.RELEASES)[-1]
PREVIOUS_WIRE = import_module(f"tests.replication.frames.wire_{PREVIOUS.replace('.', '_')}")


def released(name: str) -> bytes:
    """Return the frame `RECORDING/KIND`. A kind alone names a frame of the recording `base`."""
    return (FRAMES / (name if "/" in name else f"base/{name}")).read_bytes()


def payload(name: str) -> memoryview:
    return memoryview(released(name))[wire.PREFIX_BYTES :]


def said(name: str) -> dict[str, Any]:
    """Decode a frame without its types."""
    found: dict[str, Any] = msgspec.msgpack.decode(payload(name))
    return found
