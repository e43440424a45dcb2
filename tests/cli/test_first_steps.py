"""Commands say at once what is missing on a machine that is not set up yet."""

import asyncio
import io
import runpy
import socket
from pathlib import Path
from typing import Any

import pytest

from raftq.cli import main, server_extra
from raftq.cli.common import connection, local_node_check
from raftq.cli.testing import chaos
from raftq.client.client import AsyncClient
from raftq.client.errors import Unavailable
from raftq.node.exit_codes import Exit, Fatal


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("RAFTQ_URL", "RAFTQ_NAMESPACE", "RAFTQ_TOKEN", "RAFTQ_CA"):
        monkeypatch.delenv(name, raising=False)


def test_without_a_cluster_a_command_suggests_raftq_up(monkeypatch: pytest.MonkeyPatch) -> None:
    async def request_with_a_node() -> None:
        async with local_node_check.require_local_node(lambda: None):
            for _ in range(3):
                await asyncio.sleep(0)

    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{port.getsockname()[1]}"
        monkeypatch.setattr(local_node_check, "_DEFAULT_URLS", [url])
        monkeypatch.setattr(connection, "DEFAULT_URL", url)
        monkeypatch.setattr(local_node_check, "_WAIT_SECONDS", 0)
        monkeypatch.setattr(local_node_check, "_is_typed", lambda: True)
        with pytest.raises(Fatal, match="start a cluster with `raftq up`") as raised:
            main.run(["why"])
        assert raised.value.code == Exit.UNAVAILABLE
        port.listen()
        asyncio.run(request_with_a_node())


async def test_a_command_in_a_script_waits_as_long_as_its_client(monkeypatch: pytest.MonkeyPatch) -> None:
    async def request() -> None:
        async with local_node_check.require_local_node(lambda: None):
            for _ in range(3):
                await asyncio.sleep(0)
            attempts.append("last")
            raise Unavailable("no node answers")

    attempts: list[str] = []
    monkeypatch.setattr(local_node_check, "_refuses_connections", lambda _: True)
    monkeypatch.setattr(local_node_check, "_WAIT_SECONDS", 0)
    monkeypatch.setattr("sys.stderr", io.StringIO())
    with pytest.raises(Fatal, match="start a cluster with `raftq up`"):
        await request()
    assert attempts == ["last"]


def test_up_names_the_missing_extra_before_it_starts_a_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_extra, "_MODULES", ("lmdb", "not_installed"))
    with pytest.raises(Fatal, match=r"needs not_installed: reinstall raftq .* extra \[server\]"):
        main.run(["up"])
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("RAFTQ_URL", "http://n1.invalid:7701"),
        ("RAFTQ_URL", "http://n1.invalid"),
        ("RAFTQ_URL", "http://n1.invalid,"),
        ("RAFTQ_NAMESPACE", "shop"),
        ("RAFTQ_CA", "ca.crt"),
    ],
)
def test_lines_that_end_in_a_carriage_return_do_not_reveal_the_token(
    monkeypatch: pytest.MonkeyPatch, name: str, value: str
) -> None:
    monkeypatch.setenv("RAFTQ_URL", "http://n1.invalid")
    monkeypatch.setenv(name, f"{value}\rRAFTQ_TOKEN=rq_secret\r")
    with pytest.raises(Fatal, match="line break") as from_command:
        main.run(["queues", "list"])
    with pytest.raises(ValueError, match="line break") as from_client:
        repr(AsyncClient())
    assert "rq_secret" not in f"{from_command.value} {from_client.value}"


def test_python_runs_the_package_as_the_command(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[Any] = []
    monkeypatch.setattr(main, "main", lambda: calls.append("main"))
    runpy.run_module("raftq", run_name="__main__")
    assert calls == ["main"]


def test_a_repeated_chaos_run_gets_a_new_folder() -> None:
    for _ in range(3):
        chaos._unused_folder("kill-7").mkdir(parents=True)
    assert sorted(path.name for path in Path("chaos-runs").iterdir()) == ["kill-7", "kill-7.2", "kill-7.3"]
