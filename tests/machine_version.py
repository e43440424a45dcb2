"""The machine version at which fake nodes and drivers start: the newest, as in a new cluster.

A test of older rules or of an upgrade opts out with the mark `machine_version`, such as
`@pytest.mark.machine_version(versions.TIMER_TURNS - 1)`.
"""

from typing import TYPE_CHECKING, Any

import pytest

from raftq.queues.expiry import Expire
from raftq.queues.versions import VERSION_MAX
from raftq.replication.commands import SetVersion
from raftq.replication.state_machine import Meta

if TYPE_CHECKING:
    from raftq.queues.machine import Machine

_start_version = VERSION_MAX


def select(item: pytest.Item) -> None:
    """Set the version for the test that runs next."""
    global _start_version
    mark = item.get_closest_marker("machine_version")
    _start_version = VERSION_MAX if mark is None else mark.args[0]


def start(machine: Machine, version: int | None, lease_ms: int, wall_ms: int) -> int:
    """Switch a new machine to `version`, by default the running test's version. Return the last applied log index."""
    if (version := version or _start_version) == 1:
        return 0
    meta = Meta(1, 0, 1, lease_ms, wall_ms)
    machine.run(meta, SetVersion(version))
    machine.run(Meta(1, 1, 1, lease_ms, wall_ms), Expire())  # the switch sets a timer, which a leader would process
    machine.end_entry(meta)
    return meta.index


def refuse_downgrade(machine: Machine, command: Any) -> None:
    """The state machine ignores a lower version, so the test would run other rules than it says."""
    if type(command) is SetVersion and command.version < machine.version:
        pytest.fail(f"the machine has version {machine.version}: use the mark machine_version({command.version})")
