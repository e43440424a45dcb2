"""Members, leadership and backups through the client."""

import asyncio
import errno
import io
import os
import re
from collections.abc import Iterator
from itertools import chain, repeat
from pathlib import Path

import pytest

from raftq.client.client import AsyncClient
from raftq.client.connection.http.transport import AiohttpTransport, Exchange, Lost, Response
from raftq.client.connection.request_retries import Patience
from raftq.client.errors import NotFound, OutcomeUnknown, Refused, Unavailable
from raftq.replication.replica import ChangeRefused
from tests.api.fake_node import LocalBackup
from tests.client.fake_nodes import IMPATIENT, FaultyTransport, Node, ScriptedTransport, answer, client_of, running


def once(kind: str, method: str) -> FaultyTransport:
    faults: Iterator[str | None] = chain([kind], repeat(None))
    return FaultyTransport(lambda exchange: next(faults) if exchange.method == method else None)


def contents(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


async def test_a_node_is_added_and_removed(node: Node, client: AsyncClient) -> None:
    assert await client.add_node("n4", "h:1", replaces="n2") == 2
    [_, added] = (await client.cluster()).nodes
    assert (added.id, added.role, added.voter, added.peer_address) == ("n4", "learner", False, "h:1")
    assert await client.remove_node("n4") == 3
    with pytest.raises(NotFound):
        await client.remove_node("n4")
    node.replica.refuse = ChangeRefused("bring back n2 first")
    with pytest.raises(Refused, match="bring back n2 first"):
        await client.add_node("n4", "h:1")


async def test_an_addition_whose_answer_is_lost_is_not_repeated(node: Node) -> None:
    transport = once("lost", "POST")
    async with AsyncClient(node.url, patience=IMPATIENT, transport=transport) as client:
        with pytest.raises(OutcomeUnknown):
            await client.add_node("n4", "h:1")
    assert [asked[0] for asked in node.replica.asked] == ["add"]


async def test_a_removal_whose_answer_is_lost_is_repeated_and_done(node: Node) -> None:
    await node.replica.add("n4", "h:1")
    async with AsyncClient(node.url, patience=IMPATIENT, transport=once("lost", "DELETE")) as client:
        assert await client.remove_node("n4") is None
    assert [asked[0] for asked in node.replica.asked] == ["add", "remove"]


async def test_a_transfer(client: AsyncClient) -> None:
    assert await client.transfer() == "n2"
    assert await client.transfer("n1") == "n1"


async def test_the_cluster_as_its_leader_sees_it() -> None:
    nodes = [{"id": url, "api_url": url} for url in ("http://a:1", "http://b:1")]
    told = answer({"cluster_id": "c", "leader": "http://b:1", "term": 1, "nodes": nodes})
    transport = ScriptedTransport(lambda _exchange: told)
    client = AsyncClient("http://a:1", patience=IMPATIENT, transport=transport)
    for _ in range(3):
        await client.cluster(of_leader=True)
    looked, *asked = [exchange.url for exchange in transport.seen]
    assert (looked, set(asked)) == ("http://a:1/v1/cluster", {"http://b:1/v1/cluster"})


@pytest.mark.parametrize("leader", ["http://b:1", None])
async def test_the_cluster_is_shown_although_the_other_nodes_never_answer(leader: str | None) -> None:
    nodes = [{"id": url, "api_url": url} for url in ("http://a:1", "http://b:1", "http://c:1")]
    told = answer({"cluster_id": "c", "leader": leader, "term": 1, "nodes": nodes})

    def script(exchange: Exchange) -> Response:
        if exchange.url.startswith("http://a:1"):
            return told
        assert exchange.timeout_seconds == IMPATIENT.look_seconds, "a long request to a node that never answered"
        raise Lost("timeout")

    client = AsyncClient("http://a:1", patience=IMPATIENT, transport=ScriptedTransport(script))
    assert (await client.cluster(of_leader=True)).leader == leader


async def test_a_backup_onto_a_full_disk_names_the_file(
    node: Node, client: AsyncClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    node.backup_body = b"x"
    monkeypatch.setattr("raftq.client.operations.backups._sync", full)
    with pytest.raises(OSError, match=re.escape(f"No space left on device: '{tmp_path / 'b'}'")):
        await client.backup(tmp_path / "b")
    assert contents(tmp_path) == {}


async def test_a_backup_is_synced_in_steps(
    node: Node, client: AsyncClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes: list[int] = []
    node.backup_body = bytes(12 << 20)
    monkeypatch.setattr("raftq.client.operations.backups._sync", lambda file: sizes.append(file.tell()))
    await client.backup(tmp_path / "b")
    assert len(sizes) == 2


async def test_a_backup_into_a_file(node: Node, client: AsyncClient, tmp_path: Path) -> None:
    node.backup_body = os.urandom(1_234_567)
    await client.add_node("n4", "h:1")
    saved = await client.backup(tmp_path / "b")
    assert (saved.index, saved.bytes, saved.url) == (2, 1_234_567, node.url)
    assert contents(tmp_path) == {"b": node.backup_body}
    file = io.BytesIO()
    await client.backup(file)
    assert file.getvalue() == node.backup_body


async def test_a_backup_through_a_symbolic_link_replaces_the_file_behind_it(
    node: Node, client: AsyncClient, tmp_path: Path
) -> None:
    node.backup_body = b"new"
    (tmp_path / "b").write_bytes(b"old")
    (tmp_path / "link").symlink_to("b")
    await client.backup(tmp_path / "link")
    assert (tmp_path / "link").is_symlink()
    assert contents(tmp_path) == {"b": b"new", "b.kept-1": b"old", "link": b"new"}


async def test_a_backup_keeps_the_mode_of_the_file_that_it_replaces(
    node: Node, client: AsyncClient, tmp_path: Path
) -> None:
    node.backup_body = b"new"
    (tmp_path / "b").touch()
    (tmp_path / "b").chmod(0o640)
    await client.backup(tmp_path / "b")
    assert ((tmp_path / "b").read_bytes(), (tmp_path / "b").stat().st_mode & 0o777) == (b"new", 0o640)


@pytest.mark.usefixtures("usual_umask")
async def test_a_new_backup_is_private(client: AsyncClient, tmp_path: Path) -> None:
    (tmp_path / "b.part").touch()  # left by a killed backup
    await client.backup(tmp_path / "b")
    assert (tmp_path / "b").stat().st_mode & 0o777 == 0o600


async def test_the_name_of_a_backup_is_synced(
    node: Node, client: AsyncClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.backup_body = b"new"
    synced = []

    def fsync(descriptor: int) -> None:
        if os.path.samestat(os.fstat(descriptor), tmp_path.stat()):
            synced.append(contents(tmp_path))

    monkeypatch.setattr("os.fsync", fsync)
    await client.backup(tmp_path / "b")
    assert synced == [{"b": b"new", "b.raftq-lock": b""}]
    assert [path.name for path in tmp_path.iterdir()] == ["b"]  # noqa: ASYNC240


async def test_a_backup_does_not_replace_a_pipe(client: AsyncClient, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(FileExistsError, match="pass it as an open file"):
        await client.backup(tmp_path / "pipe")
    assert (tmp_path / "pipe").is_fifo()


async def test_a_backup_asks_the_next_node_if_one_is_unreachable_or_refuses(node: Node, tmp_path: Path) -> None:
    async with running() as busy:
        transport = FaultyTransport(
            lambda exchange: "busy" if exchange.url == f"{busy.url}/v1/cluster/snapshot" else None
        )
        urls = ["http://127.0.0.1:1", busy.url, node.url]
        async with AsyncClient(urls, patience=IMPATIENT, transport=transport) as client:
            assert (await client.backup(tmp_path / "b")).url == node.url
        async with AsyncClient(busy.url, patience=IMPATIENT, transport=transport) as client:
            with pytest.raises(Refused):
                await client.backup(tmp_path / "b")
    async with AsyncClient("http://127.0.0.1:1", patience=IMPATIENT) as client:
        with pytest.raises(Unavailable):
            await client.backup(tmp_path / "b")


async def test_a_backup_asks_again_after_unanswered_probes(node: Node, tmp_path: Path) -> None:
    faults = ["sunk"] * 3
    transport = FaultyTransport(lambda _exchange: faults.pop() if faults else None)
    async with AsyncClient(node.url, patience=IMPATIENT, transport=transport) as client:
        assert (await client.backup(tmp_path / "b")).url == node.url
    assert not faults


async def test_a_backup_gives_up_on_a_silent_node_at_its_timeout(node: Node, tmp_path: Path) -> None:
    transport = FaultyTransport(lambda _exchange: "sunk")
    async with AsyncClient(node.url, patience=Patience(timeout_seconds=0.05), transport=transport) as client:
        with pytest.raises(Unavailable, match="does not answer"):
            await client.backup(tmp_path / "b")


async def test_a_backup_asks_again_if_a_tls_handshake_gets_no_response(tmp_path: Path) -> None:
    connections: asyncio.Queue[asyncio.StreamWriter] = asyncio.Queue()
    paused_node = await asyncio.start_server(lambda _reader, writer: connections.put_nowait(writer), "127.0.0.1", 0)
    url = f"https://127.0.0.1:{paused_node.sockets[0].getsockname()[1]}"
    transport = AiohttpTransport(connect_seconds=0.01)

    async with paused_node, AsyncClient(url, patience=Patience(timeout_seconds=600), transport=transport) as client:
        backup = asyncio.create_task(client.backup(tmp_path / "b"))
        while connections.qsize() < 4 and not backup.done():
            await asyncio.wait([backup], timeout=0.01)
        is_waiting = backup.cancel()

        await asyncio.wait([backup])
        while not connections.empty():
            connections.get_nowait().close()
    assert is_waiting, backup.exception()


async def test_a_refused_backup_does_not_wait_for_a_silent_node(node: Node, tmp_path: Path) -> None:
    requested = []

    def fault(exchange: Exchange) -> str | None:
        requested.append(exchange.url)
        if exchange.url.startswith("http://127.0.0.1:1/"):
            return "sunk"
        return "busy" if exchange.url.endswith("snapshot") else None

    urls = ["http://127.0.0.1:1", node.url]
    async with AsyncClient(urls, patience=IMPATIENT, transport=FaultyTransport(fault)) as client:
        with pytest.raises(Refused):
            await client.backup(tmp_path / "b")
    assert requested.count(f"{node.url}/v1/cluster/snapshot") == 1


@pytest.mark.parametrize("fault", ["cut", "short", "foreign"])
async def test_an_incomplete_backup_does_not_replace_the_old_one(node: Node, tmp_path: Path, fault: str) -> None:
    node.backup_body = bytes(1_000_000)
    (tmp_path / "b").write_bytes(b"the last one")

    def script(exchange: Exchange) -> Response:
        if exchange.url.endswith("/v1/cluster"):
            return answer({"cluster_id": "c", "nodes": []})
        headers = {"Content-Length": "9"} | ({"Raftq-Index": "7"} if fault == "short" else {})
        return Response(200, headers, b"12345678" if fault == "short" else b"123456789")

    cutting = FaultyTransport(lambda exchange: "cut" if exchange.url.endswith("snapshot") else None)
    transport = cutting if fault == "cut" else ScriptedTransport(script)
    async with AsyncClient(node.url, patience=IMPATIENT, transport=transport) as client:
        with pytest.raises(Unavailable):
            await client.backup(tmp_path / "b")
    assert contents(tmp_path) == {"b": b"the last one"}


def sending(headers: dict[str, str], body: bytes) -> ScriptedTransport:
    cluster, backup = answer({"cluster_id": "c", "nodes": []}), Response(200, {"Raftq-Index": "7", **headers}, body)
    return ScriptedTransport(lambda exchange: cluster if exchange.url.endswith("/v1/cluster") else backup)


@pytest.mark.parametrize("missing", [1, 32, 50, 132])
async def test_a_cut_off_stream_fails_although_a_proxy_ends_it_properly(tmp_path: Path, missing: int) -> None:
    body = (bytes(100) + b"m" * 32)[:-missing]
    transport = sending({"Raftq-End-Marker": "m" * 32, "Content-Length": str(len(body))}, body)
    async with AsyncClient("http://127.0.0.1:1", patience=IMPATIENT, transport=transport) as client:
        with pytest.raises(Unavailable, match="incomplete"):
            await client.backup(tmp_path / "b")
    assert contents(tmp_path) == {}


@pytest.mark.parametrize("size", [5, 100])
async def test_a_backup_with_a_content_length_is_complete_without_a_marker(tmp_path: Path, size: int) -> None:
    body = os.urandom(size)
    transport = sending({"Content-Length": str(size)}, body)
    async with AsyncClient("http://127.0.0.1:1", patience=IMPATIENT, transport=transport) as client:
        assert (await client.backup(tmp_path / "b")).bytes == size
    assert (contents(tmp_path), transport.seen[-1].headers["Prefer"]) == ({"b": body}, "raftq-stream")


async def test_a_silent_node_is_named_as_the_cause(node: Node, client: AsyncClient, monkeypatch) -> None:
    silence = asyncio.Event()

    async def read(_backup: LocalBackup) -> bytes:
        await silence.wait()
        return b""

    monkeypatch.setattr(LocalBackup, "read", read)
    with pytest.raises(Unavailable, match=f"{node.url} sent nothing for 0.05 seconds: see that node's log"):
        await client.backup(io.BytesIO(), silent_seconds=0.05)
    silence.set()


async def test_an_error_of_the_file_is_raised_unchanged(node: Node, tmp_path: Path) -> None:
    class Full(io.BytesIO):
        def write(self, _data: object) -> int:
            raise OSError(28, "No space left on device")

    async with client_of(node) as client:
        with pytest.raises(OSError, match="No space left"):
            await client.backup(Full())
        with pytest.raises(FileNotFoundError):
            await client.backup(tmp_path / "no" / "folder")
