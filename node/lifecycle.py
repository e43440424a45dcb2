"""Assembles a node from its storage, its Raft replica and its HTTP API, and starts and stops these parts.

The order matters. At startup, the replica runs before the API serves requests. At shutdown, the API refuses new
requests and drains those in flight, then the replica transfers leadership and flushes its data, and finally the storage
environment is closed.
"""

import asyncio
import resource
import socket
import time
from collections.abc import Coroutine, Iterable, Iterator
from contextlib import AbstractAsyncContextManager
from functools import partial
from pathlib import Path
from typing import Any

import structlog

import raftq
from raftq.api.app import Api
from raftq.api.interfaces import Backup, BackupRefused, Limits, NodeMetric, SecretState
from raftq.api.request import advertised_urls
from raftq.api.trackers.member_reports import CertificateExpiry, MemberReport
from raftq.node import damage, listen_sockets, log_buffer, second_cluster, startup_checks
from raftq.node.archive.archive import Archive
from raftq.node.archive.store import Budget
from raftq.node.backups import Backups
from raftq.node.credentials import first_token
from raftq.node.credentials.security import Security
from raftq.node.file_watch import FileWatch
from raftq.node.identity import Identity
from raftq.node.metrics import collect_metrics
from raftq.node.old_site.watch import OldSiteWatch, WatchedPeers
from raftq.node.replica_settings import replica_config
from raftq.node.reseed.upkeep import ReseedUpkeep
from raftq.node.settings.config import Config
from raftq.queues.replicated_machine import QueueMachine
from raftq.queues.views.view import View
from raftq.replication.clock_and_io_providers import Dependencies
from raftq.replication.network.peers import Peers
from raftq.replication.raft_replica import RaftReplica
from raftq.storage.environment import Environment

_log = structlog.get_logger("raftq.node")


class Node:
    """A running node: storage, replica and HTTP API. Implements `api.interfaces.Node`."""

    def __init__(self, config: Config, environment: Environment, identity: Identity, security: Security) -> None:
        self.config = config
        self.environment = environment
        self.security = security
        self._bootstraps_alone = second_cluster.can_start_alone(config)
        self.version = raftq.__version__
        self.limits = _limits(config, resource.getrlimit(resource.RLIMIT_NOFILE)[0])
        self.stopping = False
        self.tokens_required = config.tokens
        self.api_url = config.public_url
        #: Number of times this node has learned of a new leader.
        self.leaders_met = 0
        #: Future whose result is the fatal error, if the node fails.
        self.failed: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()
        self.folder = environment.folder
        self._node_uuid = identity.node_uuid
        self._role = "follower"
        self._leader: str | None = None
        self._api = Api(self)
        self.archive = Archive(environment.folder, _archive_budget(config), environment.free_bytes, self._wall)
        self._api.shared.archive = self.archive
        self._old_site = OldSiteWatch(
            self.folder, config.cluster_id, has_secret=security.secrets is not None, on_stopped=self._api.on_replaced
        )
        self.replica: RaftReplica[View] = RaftReplica(
            replica_config(config, identity, security),
            environment,
            partial(
                QueueMachine,
                needs_token=config.tokens,
                on_effects=self._api.on_effects,
                on_ended=self._api.on_completed,
                on_cancelled=self._api.on_cancelled,
                archive=self.archive,
            ),
            on_role=self._on_role,
            on_halt=self._api.on_halt,
            has_polls=self._api.has_polls,
            on_notification=self._api.on_peer_message,
            on_call=self._on_peer_request,
            on_fatal=self._on_fatal,
            dependencies=Dependencies(table_writer=self.archive.table_writer, peers=self._make_peers),
        )
        self.reseed = ReseedUpkeep(config, identity, self.replica, self._api.shared.activity.add, self._wall)
        self._first_tokens = first_token.FirstTokens(self, self._api.shared.activity.add)
        self._api.shared.is_first_token_pending = self._first_tokens.is_pending
        members = self._api.shared.members
        members.own = self._report
        members.on_report = self._old_site.on_report
        self.replica.fail_if_folder_is_empty()
        self._background_tasks: list[asyncio.Future[None]] = []
        self._backups = Backups(environment.folder, self.replica.backup, self.replica.stream_backup, self._spare_bytes)

    def _wall(self) -> float:
        """Return the Unix time by which files expire. Clocks that have jumped ahead must delete nothing."""
        return min(time.time(), self.replica.wall_ms() / 1000)

    async def start(self, api_socket: socket.socket) -> None:
        """Start the replica, then serve the API on `api_socket`.

        Raises Fatal if the node cannot listen on an address.
        """
        try:
            await self.replica.start()
        except OSError as error:
            raise listen_sockets.listen_error(error, self.config.peer_listen, "peer_listen") from error
        api = self.security.api
        try:
            await self._api.start(api_socket, api.listener_context() if api and self.config.api_tls_cert else None)
        except OSError as error:
            raise listen_sockets.listen_error(error, self.config.api_listen, "api_listen") from error
        self._background_tasks = [asyncio.ensure_future(task) for task in self._background_coroutines()]

    def _background_coroutines(self) -> Iterator[Coroutine[Any, Any, None]]:
        """Yield the coroutines that run in the background until the node stops."""
        yield FileWatch(self.environment.lost_file, self.replica.withdraw).run()
        yield self.reseed.run()
        yield self.archive.maintain()
        yield self._old_site.run()
        yield self._api.shared.members.run()
        if self.security.certificate_sets:
            from raftq.node.credentials import certificates  # imported lazily: the import takes 0.1 seconds

            yield certificates.watch(self.security.certificate_sets)
        if self.security.secrets is not None:
            yield self.security.secrets.watch()
        if self.security.first_token is not None:
            yield self._first_tokens.watch(Path(self.config.first_token_file), self.security.first_token)

    async def stop(self) -> None:
        self.stopping = True
        for task in self._background_tasks:
            task.cancel()
        seconds = self.config.stop_seconds_max / 2
        if not await self._api.drain(seconds):
            _log.warning("some requests were not answered in time", requests=self._api.shared.counters.in_flight)
        await self.replica.stop(seconds)
        await self._api.stop()
        await self.archive.close()
        self.environment.close()

    async def stop_api(self) -> None:
        """Stop the API after a fatal error, so that clients fail over to another node."""
        await self._api.stop()

    async def close(self) -> None:
        """After a fatal error and `stop_api`, release the peer address and the data folder."""
        for task in self._background_tasks:
            task.cancel()
        await self.replica.close()
        await self.archive.close()
        self.environment.close()

    @property
    def secrets(self) -> SecretState | None:
        return None if self.security.secrets is None else self.security.secrets.state

    def leads(self) -> bool:
        return self._role == "leader"

    def leader_url(self, host: str | None = None) -> str | None:
        urls = self.replica.api_url(self._leader) if self._leader else None
        return urls and advertised_urls.url_for_client(urls, self.api_url, host)

    def backup(self, *, streamed: bool) -> AbstractAsyncContextManager[Backup]:
        """Return a context manager that creates a backup.

        Raises BackupRefused if this node is not a voter yet, since its data may be incomplete.
        """
        if not any(peer.voter for peer in self.replica.status().peers if peer.id == self.config.node_id):
            raise BackupRefused("this node does not vote, and may not have all data yet: ask another node")
        return self._backups.backup(streamed=streamed, has_folder=not self.replica.has_lost_files)

    def _spare_bytes(self) -> int:
        environment = self.environment
        return environment.free_bytes() - environment.tables_bytes() - self.config.disk_reserve_bytes

    def fail(self, error: Exception) -> None:
        self.replica.fail(error)

    def on_scan_failed(self, error: Exception) -> None:
        self.replica.on_scan_failed(error)

    def measures(self) -> Iterable[NodeMetric]:
        return collect_metrics(self)

    def _make_peers(self, *arguments: Any, **options: Any) -> Peers:
        peers = WatchedPeers(self._old_site, *arguments, **options)
        self._api.shared.members.handshake_failures = peers.handshake_failures
        return peers

    def _report(self) -> MemberReport:
        old_site = self._old_site
        links = filter(None, [certificates.first_to_expire for certificates in self.security.certificate_sets])
        first = min(links, key=lambda link: link.end, default=None)
        expiry = None if first is None else CertificateExpiry(first.description, 1000 * int(first.end.timestamp()))
        return MemberReport(
            recoveries=old_site.recoveries,
            other_nodes=old_site.other_nodes(),
            stopped_by=old_site.stopped_by,
            certificate=expiry,
            dropped_log_lines=log_buffer.current_gap().lines,
            bootstraps_alone=self._bootstraps_alone,
        )

    async def _on_peer_request(self, name: str, data: bytes) -> bytes:
        if name == first_token.PEER_CALL:
            return await self._first_tokens.on_peer_request(data)
        return await self._api.on_peer_request(name, data)

    def _on_role(self, role: str, leader: str | None, term: int) -> None:
        if leader is None and self._leader is not None:
            _log.warning("no leader", last=self._leader, term=term, role=role)
        elif leader is not None and leader != self._leader:
            self.leaders_met += 1
            self._api.shared.members.poll_soon()
            _log.info("ready" if self.leaders_met == 1 else "new leader", leader=leader, term=term, role=role)
        self._role = role
        self._leader = leader
        self._api.shared.has_lost_files = self.replica.has_lost_files
        self._api.on_role(role, leader, term)

    def _on_fatal(self, error: BaseException) -> None:
        if not self.failed.done():
            damage.remember(self.folder, error)  # now, because the process may be killed while it stops
            second_cluster.remember(self.folder, self._node_uuid, error)
            self.failed.set_result(error)


def _limits(config: Config, files_max: int) -> Limits:
    """Build the API's limits from the settings. `files_max` is the process's limit of open files.

    Sizes are converted from the `int` subclass `ByteCount` to plain `int`, so that they can be encoded in Raft
    commands.
    """
    return Limits(
        body_bytes=int(config.body_bytes_max),
        compress_bodies=config.compress_bodies,
        batch_messages=config.batch_messages_max,
        batch_bytes=int(config.batch_bytes_max),
        wait_seconds=config.wait_seconds_max,
        requests=config.requests_max,
        held_bytes=int(config.held_bytes_max),
        connections=startup_checks.connection_limit(config, files_max),
        connections_per_client=config.connections_per_client_max,
        streams=config.streams_max,
        waits=config.waits_max,
        target_bytes=int(config.target_bytes_max),
        field_bytes=int(config.field_bytes_max),
        fields=config.fields_max,
        head_bytes=int(config.head_bytes_max),
        head_seconds=config.head_seconds_max,
        read_seconds=config.body_seconds_max,
        write_seconds=config.write_seconds_max,
        keepalive_seconds=config.idle_seconds_max,
    )


def _archive_budget(config: Config) -> Budget:
    """The archive stays well above the disk reserve, so that it is gone before the first enqueue is refused."""
    free_bytes_min = max(2 * config.disk_reserve_bytes, 128 << 20)
    return Budget(
        config.archive_seconds,
        int(config.archive_bytes),
        int(config.archive_purge_bytes),
        free_bytes_min,
        int(config.archive_log_bytes),
    )
