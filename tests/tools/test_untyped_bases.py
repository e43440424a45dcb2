"""mypy accepts any attribute of a class with an untyped base, so only classes without logic may have such a base."""

import re
import tomllib
from pathlib import Path

import pytest

pytestmark = pytest.mark.sweep

ROOT = Path(__file__).parents[2]
#: These only declare fields for Django, or are exceptions without attributes.
WITHOUT_LOGIC = {"Migration", "NoRoute", "OutboxMessage", "OutboxTask", "RaftqConfig", "RaftqTask", "Unsent"}
#: Its bases have types, which contradict each other on purpose.
FOR_TYPE_CHECKS_ONLY = {"_AnyDelivery"}


def test_no_further_class_silences_the_error_about_an_untyped_base():
    """Declare the base class for mypy instead, as `replication/raft/pysyncobj_base.py` does."""
    silenced = set()
    for package in (ROOT / "src/raftq").iterdir():  # `rglob` does not follow the links to the packages
        for path in package.rglob("*.py") if package.is_dir() else [package]:
            if path.suffix == ".py":
                silenced.update(re.findall(r"class (\w+)\(.*# type: ignore\[.*misc", path.read_text()))
    assert silenced == WITHOUT_LOGIC | FOR_TYPE_CHECKS_ONLY


def test_no_module_of_raftq_may_subclass_an_untyped_class():
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["mypy"]
    assert settings["strict"]
    for override in settings["overrides"]:
        if "disallow_subclassing_any" in override:
            assert all(module.startswith("examples.") for module in override["module"])
