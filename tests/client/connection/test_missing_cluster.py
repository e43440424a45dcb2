"""What a client says while it finds no node."""

import asyncio
import os
import random
import re
import socket
import subprocess
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq import AsyncClient, Patience, Unavailable
from raftq.client.connection import request_retries
from raftq.client.connection.http.transport import NotSent
from raftq.client.connection.nodes import failure_detector
from raftq.client.connection.request_retries import SLOW_SECONDS
from tests.client.connection.failure_detector_helpers import HELLO, NODES, A, Nodes, virtual
from tests.docs.blocks import ROOT, of
from tests.worker.virtual_time import now

PROGRAM, *COMMANDS = [block.text for block in of(ROOT / "README.md")]
[START_COMMAND] = re.findall(r"^raftq dev.*", "".join(COMMANDS), re.MULTILINE)
REFUSED = NotSent(f"cannot reach {A}")
TOKEN = f"rq_{'0' * 12}_{'secret':x<43}"


@pytest.fixture(autouse=True)
def new_program(monkeypatch):
    monkeypatch.setattr(request_retries._log, "_warned", set())
    monkeypatch.setattr(request_retries, "SLOW_SECONDS", SLOW_SECONDS)  # conftest.py raises it for busy machines


@pytest.fixture
def closed_url():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{closed.getsockname()[1]}"


@pytest.fixture
def nodes(monkeypatch):
    """Three nodes, of which A has the default address."""
    monkeypatch.setattr(request_retries, "DEFAULT_URL", A)
    monkeypatch.setattr(request_retries, "random", random.Random(0))
    monkeypatch.setattr(failure_detector, "random", random.Random(0))
    return Nodes()


@pytest.mark.parametrize("is_default", [False, True])
async def test_only_a_client_of_the_default_address_advises_a_local_node(monkeypatch, closed_url, is_default):
    if is_default:
        monkeypatch.setattr(request_retries, "DEFAULT_URL", closed_url)

    async with AsyncClient(closed_url, patience=Patience(timeout_seconds=0)) as client:
        with pytest.raises(Unavailable) as caught:
            await client.queue("jobs").enqueue(1)

    assert ("`raftq up`" in str(caught.value)) is is_default
    assert (f"`{START_COMMAND}`" in str(caught.value)) is is_default


@virtual
async def test_an_election_is_silent(nodes, caplog):
    async with await nodes.client() as client:
        nodes.routes[A] = REFUSED
        nodes.elect()
        await asyncio.gather(*(client.enqueue("jobs", HELLO) for _ in range(20)))
    assert caplog.messages == []


@pytest.mark.sweep
@pytest.mark.parametrize(("down_seconds", "warnings"), [(0.5, 0), (10, 1)])
@virtual
async def test_a_restart_of_all_nodes_is_reported_at_most_once_and_without_advice(
    nodes, caplog, down_seconds, warnings
):
    async with await nodes.client() as client:
        for _ in range(2):
            caplog.clear()
            nodes.routes = dict.fromkeys(NODES, REFUSED)
            asyncio.get_running_loop().call_later(down_seconds, nodes.routes.clear)
            await asyncio.gather(*(client.enqueue("jobs", HELLO) for _ in range(20)))
            assert caplog.text.count("waiting for the cluster") == warnings
            assert "raftq up" not in caplog.text


@virtual
async def test_a_call_says_early_what_it_waits_for_and_still_waits_for_its_timeout(nodes, caplog):
    nodes.routes[A] = REFUSED
    began = now()
    async with AsyncClient(A, transport=nodes, token=TOKEN) as client:
        call = asyncio.create_task(client.enqueue("jobs", HELLO))
        await asyncio.sleep(3)
        [warning] = caplog.messages
        with pytest.raises(Unavailable):
            await call
        assert 29 <= now() - began <= 30

    assert caplog.messages == [warning]
    assert f"cannot reach {A}" in warning
    assert "secret" not in warning


@pytest.mark.sweep
@given(starts=st.lists(st.integers(0, 100), min_size=1, max_size=4))
def test_a_program_advises_once_however_many_clients_and_calls_it_has(starts):
    nodes = Nodes()
    nodes.routes[A] = REFUSED
    warnings = []

    async def call_after(seconds):
        await asyncio.sleep(seconds)
        async with AsyncClient(A, transport=nodes, patience=Patience(timeout_seconds=5)) as client:
            with pytest.raises(Unavailable, match=START_COMMAND):
                await client.enqueue("jobs", HELLO)

    async def program():
        await asyncio.gather(*map(call_after, starts))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(request_retries, "DEFAULT_URL", A)
        patch.setattr(request_retries._log, "_warned", set())
        patch.setattr(request_retries._log.logger, "callHandlers", warnings.append)
        virtual(program)()
    assert len(warnings) == 1


@virtual
async def test_the_password_of_a_url_is_never_shown(nodes, caplog):
    nodes.routes = dict.fromkeys([A, "http://ada:hunter2@a:1"], REFUSED)
    with pytest.raises((ValueError, Unavailable)) as caught:
        async with AsyncClient("http://ada:hunter2@a:1", transport=nodes) as client:
            await client.enqueue("jobs", HELLO)
    assert "hunter2" not in f"{caught.value} {caplog.text}"


@pytest.mark.slow
def test_the_program_of_the_readme_advises_its_command_without_any_logging_setup(closed_url):
    use_closed_url = f"from {request_retries.__package__} import request_retries as r; r.DEFAULT_URL = {closed_url!r}\n"
    command = [sys.executable, "-c", use_closed_url + PROGRAM]
    environ = os.environ | {"RAFTQ_URL": closed_url}
    with subprocess.Popen(command, env=environ, stderr=subprocess.PIPE, text=True) as program:
        first_line = program.stderr.readline()
        program.kill()

    assert first_line.startswith("waiting for the cluster until ")
    assert f"`{START_COMMAND}`" in first_line
