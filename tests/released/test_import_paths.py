"""The import paths and logger names that the manual of the last release documents."""

import pkgutil
import re
from pathlib import Path

import raftq


def test_every_path_that_the_released_manual_or_its_examples_name_can_be_imported() -> None:
    for name in Path(__file__).with_name("documented_imports.txt").read_text().split():
        pkgutil.resolve_name(name)


def test_logger_names_do_not_depend_on_module_paths() -> None:
    folders = [Path(raftq.__file__).with_name(name) for name in ("client", "worker", "testing")]
    sources = [file.read_text() for folder in folders for file in folder.rglob("*.py")]
    assert {name for text in sources for name in re.findall(r"= Log\((.*)\)", text)} == {
        '"raftq.client"',
        '"raftq.worker"',
        '"raftq.worker.jobs"',
    }
