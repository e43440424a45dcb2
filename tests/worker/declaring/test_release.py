"""Workers of the same code name the same release, and a change that can make a job fit gives another name."""

import importlib
import sys

import pytest

from raftq import Worker
from raftq.worker.declaring import release
from raftq.worker.declaring.release import releases_by_queue

FILES = {
    "release_app": "from raftq import Worker\nfrom release_orders import Order\n\nworker = Worker()\n\n"
    "@worker.task(name='ship')\ndef ship(orders: list[Order]) -> None: ...\n",
    "release_orders": "from dataclasses import dataclass\nfrom release_base import Base\n"
    "from release_lines import Line\n\n"
    "@dataclass\nclass Order(Base):\n    line: Line | None = None\n",
    "release_base": "from dataclasses import dataclass\n\n@dataclass\nclass Base:\n    id: int = 0\n",
    "release_lines": "from dataclasses import dataclass\n\n@dataclass\nclass Line:\n    count: int = 0\n",
}


@pytest.fixture
def release_of(tmp_path, monkeypatch):
    def load(folder_name, additions, app_version=None):
        (folder := tmp_path / folder_name).mkdir()
        for module, text in FILES.items():
            (folder / f"{module}.py").write_text(text + additions.get(module, ""))
        monkeypatch.syspath_prepend(folder)
        try:
            return releases_by_queue(importlib.import_module("release_app").worker._bindings, app_version)
        finally:
            for module in FILES:
                sys.modules.pop(module, None)

    return load


def test_the_same_code_in_another_folder_is_the_same_release(release_of):
    assert release_of("a", {}) == release_of("b", {}) != release_of("c", {}, "2.0")


def test_another_version_of_raftq_makes_another_release(release_of, monkeypatch):
    current = release_of("a", {})
    monkeypatch.setattr(release, "__version__", "99.0.0")
    assert release_of("b", {}) != current


@pytest.mark.parametrize("module", ["release_orders", "release_base", "release_lines"])
def test_a_new_field_of_an_argument_in_another_module_makes_another_release(release_of, module):
    assert release_of("a", {}) != release_of("b", {module: "    note: str = ''\n"})


@pytest.mark.parametrize("signature", ["(orders: Orders)", "[T: Orders](orders: T)", "(orders: Orders, x: Undefined)"])
def test_the_classes_behind_aliases_and_bounds_belong_to_the_release(release_of, monkeypatch, signature):
    plain = FILES["release_app"].replace("(orders: list[Order])", signature)
    monkeypatch.setitem(FILES, "release_app", "type Orders = list[Order]\n" + plain)
    assert release_of("a", {}) != release_of("b", {"release_lines": "    note: str = ''\n"})


def test_a_task_may_have_an_annotation_that_only_type_checkers_know():
    worker = Worker()

    @worker.task
    def ship(order: OnlyForTypeCheckers): ...  # noqa: F821

    assert list(releases_by_queue(worker._bindings, None)) == ["raftq.tasks"]
