import importlib
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from raftq.client.client import AsyncClient
from tests.client.fake_nodes import Node

PROGRAM = """
import logging, os, subprocess, sys, time
from contextlib import suppress
from pathlib import Path
from raftq import Delivery, Rejected, SyncDelivery, Worker

worker = Worker(processes=1)
pool = []
other = Worker()

@other.handler("others")
def others(body: str) -> None: ...

@worker.on_start
def connect() -> None:
    pool.append(os.getpid())
    logging.getLogger("app").warning("connected %d", os.getpid())

@worker.on_stop
def disconnect() -> None:
    logging.getLogger("app").warning("disconnected %d", os.getpid())

@worker.on_start
async def connect_the_loop() -> None:
    pool.append("loop")

class Odd(Exception):
    def __init__(self, text: str, more: str) -> None:
        super().__init__(text + more)

def wait_for(name: str) -> None:
    while not Path(name).exists():
        time.sleep(0.001)
"""
Load = Callable[[str], ModuleType]


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, node: Node) -> Load:
    """Write PROGRAM with more lines into a file, and import it."""

    def write(lines: str) -> ModuleType:
        (tmp_path / "raftq_program.py").write_text(PROGRAM + lines)
        return importlib.import_module("raftq_program")

    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFTQ_URL", node.url)
    monkeypatch.setitem(sys.modules, "raftq_program", ModuleType("raftq_program"))
    del sys.modules["raftq_program"]
    return write


async def reasons(client: AsyncClient) -> dict[Any, str]:
    """Return why each message was rejected."""
    letters = (await client.peek("dead")).messages
    return {letter.body: letter.dead_letter.reason for letter in letters if letter.dead_letter}
