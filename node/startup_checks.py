"""Startup checks of a node's machine: open-file limit, disk space, clock, addresses and file system.

They are quick and only produce warnings.
"""

import os
import resource
import time
from datetime import timedelta
from pathlib import Path
from urllib.parse import urlsplit

from raftq.api.request.listener import HEALTH_CHECK_CONNECTIONS
from raftq.node import identity
from raftq.node.settings import addresses
from raftq.node.settings.config import Config
from raftq.replication.raft.metadata_keys import CLOCKS
from raftq.storage.environment import Environment

FILES_WANTED = 65_536
#: File descriptors reserved for data files, logs, snapshots and peer connections.
FILES_RESERVED = 256
#: Unix time of 2025-01-01. A clock that shows an earlier time is wrong.
_CLOCK_MIN = 1_735_689_600
_BEHIND_SECONDS_MAX = 60.0
#: Network file systems, whose locks or memory maps are unreliable.
_REMOTE_FILE_SYSTEMS = frozenset({"nfs", "nfs4", "cifs", "smb3", "9p", "fuse.sshfs", "ceph", "glusterfs"})
_MOUNTS = Path("/proc/self/mounts")


def raise_file_limit() -> int:
    """Raise the open-file limit as far as the system allows, up to FILES_WANTED. Return the resulting limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = FILES_WANTED if hard == resource.RLIM_INFINITY else min(hard, FILES_WANTED)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return FILES_WANTED if soft == resource.RLIM_INFINITY else soft
    while wanted > soft:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except ValueError, OSError:  # older versions of macOS allow less than the hard limit
            wanted //= 2
        else:
            return wanted
    return soft


def connection_limit(config: Config, files_max: int) -> int:
    """Return the maximum number of API connections, given that each one needs a file descriptor."""
    return min(config.connections_max, max(files_max - FILES_RESERVED - HEALTH_CHECK_CONNECTIONS, 8))


def warnings(config: Config, environment: Environment, files_max: int) -> list[str]:
    """Run the checks, and return one warning per problem: what is wrong, and what to do."""
    problems = []
    if (limit := connection_limit(config, files_max)) != config.connections_max:
        problems.append(f"only {files_max} files may be open, so connections_max is {limit}: raise `ulimit -n`")
    if (free := environment.free_bytes() + environment.reusable_bytes) < 2 * config.disk_reserve_bytes:
        problems.append(
            f"{free >> 20} MiB of disk are free for messages in {environment.folder}, close to the reserve of "
            f"{config.disk_reserve_bytes >> 20}: ack or delete messages, free other files, or use a larger disk"
        )
    if time.time() < _CLOCK_MIN:
        problems.append("the clock of this machine is years behind: set it")
    elif (behind := _seconds_behind(environment)) > _BEHIND_SECONDS_MAX:
        problems.append(
            f"the clock of this machine is {timedelta(seconds=round(behind))} behind the newest data: set it, unless "
            "it was ahead and has been corrected. Then delays and schedules take twice as long until it has caught up"
        )
    problems += reachability_warnings(config)
    if (kind := _file_system(environment.folder)) in _REMOTE_FILE_SYSTEMS:
        problems.append(f"{environment.folder} is on a remote file system ({kind}): data may be lost; use a local disk")
    return problems


def _seconds_behind(environment: Environment) -> float:
    """Return how many seconds the system clock is behind the wall time of the last log entry."""
    stored = environment.value("clocks")
    return 0.0 if stored is None else CLOCKS.unpack(stored)[1] / 1000 - time.time()


def incomplete_record_warning(environment: Environment) -> str | None:
    """Return a warning if the log ended with a partly written record, which may mean that the disk loses synced writes.

    There is no warning if the machine has not rebooted since the node's last start. Then only the process died during a
    write, and the OS has kept everything that was confirmed. Call this before `identity.record_start`, which overwrites
    the stored boot id by which a reboot is detected.
    """
    last = identity.load(environment)
    torn = environment.log.torn
    machine = identity.machine_boot_id()
    if torn is None or (last is not None and machine and last.machine_boot_id == machine):
        return None
    path, offset = torn
    return (
        f"{path} ended with an incomplete record at byte {offset}, which was dropped. That is normal after a power "
        "cut, and after a kill during a write. Otherwise the disk loses confirmed writes: replace it"
    )


def reachability_warnings(config: Config) -> list[str]:
    """Return warnings if peers are on other machines, but this node listens on or advertises a loopback address."""
    others = [address for node, address in config.first_members.items() if node != config.node_id]
    if all(map(addresses.is_loopback, others)):
        return []
    problems = []
    if addresses.is_loopback(config.peer_listen):
        port = addresses.split(config.peer_listen)[1]
        problems.append(
            f"the nodes on other machines cannot reach this one: peer_listen is {config.peer_listen}, "
            f"so set it to 0.0.0.0:{port}"
        )
    if all(addresses.is_loopback(f"{urlsplit(url).hostname}:0") for url in config.public_url.split(",")):
        problems.append(
            f"clients on other machines cannot reach this node at {config.public_url}, which redirects name: "
            "set api_url to the URL that they use"
        )
    return problems


def _file_system(folder: Path) -> str | None:
    """Return the type of the file system that contains `folder`, or None if /proc does not tell."""
    if not _MOUNTS.exists():
        return None
    path = folder.resolve()
    fields = [os.fsdecode(line).split(" ") for line in _MOUNTS.read_bytes().splitlines()]
    mounts = [(point, kind) for _, point, kind, *_ in fields if path.is_relative_to(point.replace("\\040", " "))]
    return max(mounts, key=lambda mount: len(mount[0]), default=("", None))[1]
