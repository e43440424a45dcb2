"""Repairs a node that has stopped on damaged or outdated data, within the same process, so no supervisor is needed.

The node asks the leader until the cluster has excluded the damaged folder. Only then does it move its files aside. It
then starts again as a learner with an empty folder, and the cluster does the rest.
"""

import asyncio
import itertools
import shutil
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import structlog

from raftq.node import identity, listen_sockets
from raftq.node.credentials.security import Security
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.folder_lock import FolderLock
from raftq.node.replica_settings import replica_config
from raftq.node.reseed import health_server, member_file, outdated
from raftq.node.reseed.member_file import Member
from raftq.node.settings.config import Config
from raftq.replication.network.wire import ReseedRequest
from raftq.replication.reseed import conditions
from raftq.replication.reseed.damaged_node import DamagedNode, ReseedRefused
from raftq.storage import damaged_files, reseed_marker
from raftq.storage.damage_record import Damage
from raftq.storage.errors import commit_failure

#: Maximum length of the description of the damage in a request, which must fit into a handshake.
_DETAIL_CHARACTERS_MAX = 300

_log = structlog.get_logger("raftq.node")


def is_unfinished(config: Config) -> bool:
    marker = reseed_marker.read(config.data)
    return marker is not None and marker.step != "done"


def resume(config: Config) -> Config:
    """Continue an unfinished re-seed, and return the settings with which to start. Raises Fatal and StorageError."""
    if not is_unfinished(config):
        return config
    with _locked(config.data):
        reseed_marker.resume(config.data)
    return msgspec.structs.replace(config, join=True)


def wait_to_be_added(config: Config) -> None:
    """Mark an empty folder as one that joins, because the cluster knows this member with another folder."""
    with _locked(config.data):
        reseed_marker.write(config.data, reseed_marker.Marker("joining"))


async def reseed(config: Config, security: Security, damage: Damage, stop: asyncio.Future[Any]) -> bool:
    """Wait until the cluster allows a re-seed, and empty the data folder. Return early when `stop` is done.

    Return False if this node cannot be re-seeded. Raises Fatal and StorageError.
    """
    member = member_file.salvage(config.data, config.cluster_id)
    if not can_ask(config, member):
        return False
    _log.error(f"the data in {config.data} is damaged, so this node asks to copy it again: {damage.detail}")
    ask = partial(_ask, config, security, damage, member)
    if await _empty_folder_after(ask, config, security, stop, damage.detail):
        _log.warning(
            "the cluster has agreed: this node copies the data again, and keeps its old files for seven days",
            old_files=str(config.data / damaged_files.FOLDER_NAME),
        )
    return True


async def replace_outdated(config: Config, security: Security, stop: asyncio.Future[Any]) -> bool:
    """Delete the data of an excluded node that has asked for it, once the copy fits. Return early when `stop` is done.

    Return False if the node has not asked, or was excluded for another reason. Raises Fatal and StorageError.
    """
    size = outdated.asked_for_bytes(config.data)
    member = member_file.salvage(config.data, config.cluster_id)
    if size is None or member is None or config.reseed_damaged != "auto":
        return False
    # This only confirms an approval: a node that no longer runs as a member must not cause one.
    own = member.identity
    request = ReseedRequest(conditions.OUTDATED, uuid=own.node_uuid, boot=own.boot, automatic=False)

    def on_waiting(reason: str) -> None:
        _log.warning(f"this node keeps its outdated data until the cluster confirms that it is replaced: {reason}")

    async def confirm() -> None:
        await _wait_for_approval(config, security, member, lambda: request, on_waiting)
        for attempt in itertools.count():
            if (missing := size - outdated.spare_bytes(config)) <= 0:
                return
            if attempt % 60 == 0:
                _log.error(f"this node keeps its outdated data, because a copy needs {(missing >> 20) + 1:,} MiB more")
            await asyncio.sleep(1)

    try:
        if await _empty_folder_after(confirm, config, security, stop, "the data was outdated", deletes=True):
            _log.warning("the cluster has agreed: this node has deleted its outdated data, and copies the data again")
    except ReseedRefused:
        return False
    return True


async def _empty_folder_after(
    wait: Callable[[], Coroutine[Any, Any, None]],
    config: Config,
    security: Security,
    stop: asyncio.Future[Any],
    detail: str,
    *,
    deletes: bool = False,
) -> bool:
    """Empty the data folder when `wait` returns. Return False if `stop` is done first."""
    with _locked(config.data):
        async with _while_waiting(config, security):
            approval = asyncio.ensure_future(wait())
            await asyncio.wait([approval, stop], return_when=asyncio.FIRST_COMPLETED)
            if not approval.done():
                approval.cancel()
                await asyncio.wait([approval])
                return False
            approval.result()
            now_ms = time.time_ns() // 1_000_000
            await asyncio.to_thread(reseed_marker.begin, config.data, now_ms, detail, deletes=deletes)
    return True


def can_ask(config: Config, member: Member | None) -> bool:
    """Return whether a node with these settings may ask for a re-seed. `member` is what its damaged folder says."""
    if member is None:
        # A folder whose identity is unreadable counts as empty. During a re-seed, the leader would approve it at once,
        # so a disk that damages each new folder would fill up with them.
        return config.reseed_empty and config.join and not is_unfinished(config)
    if (member.identity.cluster_id, member.identity.node_id) != (config.cluster_id, config.node_id):
        return False
    if not member.addresses and config.join:  # the settings need not list all members
        return True
    return len(member.addresses or config.members) >= conditions.VOTERS_MIN


async def _ask(config: Config, security: Security, damage: Damage, member: Member | None) -> None:
    marker = reseed_marker.read(config.data)
    detail = damage.detail.encode(errors="replace").decode()[:_DETAIL_CHARACTERS_MAX]

    def request() -> ReseedRequest:
        return ReseedRequest(
            cause="empty" if member is None else damage.cause,
            detail=detail,
            uuid="" if member is None else member.identity.node_uuid,
            boot=0 if member is None else member.identity.boot,
            spare_bytes=shutil.disk_usage(config.data).free - config.disk_reserve_bytes,
            reseeded_seconds_ago=time.time() - marker.started_ms / 1000 if marker and marker.started_ms else None,
        )

    def on_waiting(reason: str) -> None:
        command = conditions.replace_command(config.node_id, config.public_peer_address)
        _log.warning(
            f"this damaged node waits to copy the data again: {reason}. If the other nodes have a leader and the "
            f"right data, you can decide instead: {command}"
        )

    try:
        await _wait_for_approval(config, security, member, request, on_waiting)
    except ReseedRefused as refusal:
        line = f"{config.data} is damaged: {damage.detail}. The node does not copy the data again, because {refusal}"
        raise Fatal(Exit.DAMAGED, line) from refusal


async def _wait_for_approval(
    config: Config,
    security: Security,
    member: Member | None,
    request: Callable[[], ReseedRequest],
    on_waiting: Callable[[str], None],
) -> None:
    settings = replica_config(config, identity.new(config.cluster_id, config.node_id), security)
    try:
        await DamagedNode(settings, member.addresses if member else {}, request, on_waiting).wait_for_approval()
    except OSError as error:
        raise listen_sockets.listen_error(error, config.peer_listen, "peer_listen") from error


@asynccontextmanager
async def _while_waiting(config: Config, security: Security) -> AsyncIterator[None]:
    """Respond to health checks, and reload renewed certificates."""
    ssl = security.api.listener_context() if security.api and config.api_tls_cert else None
    async with health_server.serving(listen_sockets.bind(config.api_listen, "api_listen"), ssl):
        if not security.certificate_sets:
            yield
            return
        from raftq.node.credentials import certificates  # imported lazily: the import takes 0.1 seconds

        watcher = asyncio.ensure_future(certificates.watch(security.certificate_sets))
        try:
            yield
        finally:
            watcher.cancel()


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Lock the data folder, and convert a failed file operation to StorageError. Raises Fatal if it is in use."""
    lock = FolderLock(folder)
    try:
        yield
    except OSError as error:
        raise commit_failure(folder, error, "preparing the folder for a new copy") from error
    finally:
        lock.unlock()
