"""Released import paths, and the client's pickles and logger names of 0.6.0, which wrote `client_paths.json`."""

from __future__ import annotations

import json
import pickle
import pkgutil
import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from unittest import mock

import pytest

import raftq
from raftq import Ack, Batching, NewMessage, Patience, moved_modules, testing
from raftq.client.connection import request_retries
from raftq.client.connection.request_ids import FRESH
from raftq.client.operations.archive import ArchiveForgotten

RELEASED = json.loads(Path(__file__).with_name("client_paths.json").read_text())


def test_every_path_that_a_released_manual_or_example_names_can_be_imported() -> None:
    for name in Path(__file__).with_name("documented_imports.txt").read_text().split():
        pkgutil.resolve_name(name)


def test_type_checkers_find_every_moved_module_that_a_released_manual_names() -> None:
    names = Path(__file__).with_name("documented_imports.txt").read_text().split()
    moved = [name for name in names if moved_modules._new_name(name)]
    assert moved

    for name in moved:
        _, *module, attribute = name.split(".")
        stub = Path(moved_modules.__file__).parent.joinpath(*module).with_suffix(".pyi")
        assert f"import {attribute} as {attribute}" in stub.read_text()


def test_every_alias_of_a_moved_module_can_be_imported() -> None:
    for old, new in moved_modules._NEW_NAMES.items():
        assert import_module(old) is import_module(new)


def test_released_modules_can_be_imported() -> None:
    for name in RELEASED["modules"]:
        assert import_module(name).__name__.split(".")[-1] == name.split(".")[-1]
    with pytest.raises(ModuleNotFoundError):
        import_module("raftq.client.nothing")


def test_modules_of_the_worker_and_the_node_can_be_imported_by_their_released_names() -> None:
    for old in ("client.worker.circuit_breaker", "client.worker.parameters", "node.config", "node.local_cluster"):
        assert import_module(f"raftq.{old}").__name__.count(".") == old.count(".") + 2


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("causes", "diagnosis"),
        ("causes.cause_types", "diagnosis.cause_types"),
        ("time_series", "history.time_series"),
        ("message_search", "routes.messages.message_search"),
    ],
)
def test_a_released_name_in_monitoring_is_an_alias_of_the_moved_module(old: str, new: str) -> None:
    assert import_module(f"raftq.api.monitoring.{old}") is import_module(f"raftq.api.{new}")


@pytest.mark.parametrize(("name", "package"), [("units", "common"), ("reference_cycles", "api")])
def test_a_helper_keeps_its_released_name_as_the_first_import_of_a_program(name: str, package: str) -> None:
    program = f"from raftq import {name}; import raftq.{name}, raftq.{package}.{name} as moved"
    subprocess.run([sys.executable, "-P", "-c", f"{program}; assert {name} is raftq.{name} is moved"], check=True)


def test_public_names_are_still_in_their_released_modules() -> None:
    for name, module in RELEASED["exports"].items():
        assert getattr(import_module(module), name) is getattr(testing if name in testing.__all__ else raftq, name)


def test_a_patch_of_a_released_path_reaches_the_moved_module() -> None:
    with mock.patch("raftq.client.request_retries.SLOW_SECONDS", 123):
        assert request_retries.SLOW_SECONDS == 123


def test_released_pickles_load() -> None:
    recorded = testing.RecordedMessage(queue="jobs", body=1)
    expected = [Patience(), Batching(), NewMessage(body=1), Ack("jobs", ["r"]), recorded, FRESH, ArchiveForgotten]
    assert pickle.loads(RELEASED["pickle"].encode("latin-1")) == expected


def test_logger_names_do_not_depend_on_module_paths() -> None:
    sources = [file.read_text() for file in Path(raftq.__file__).with_name("client").rglob("*.py")]
    assert {name for text in sources for name in re.findall(r"= Log\((.*)\)", text)} == {
        '"raftq.client"',
        '"raftq.worker"',
        '"raftq.worker.jobs"',
    }
