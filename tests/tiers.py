"""A pytest plugin: each test has exactly one tier, and `--tier=slow,sweep` selects tests by it.

The tier is the mark that is closest to the test: that of its parameter, its function, or its file. A test without one
is quick. Nothing outside the test's file decides. So a file's text shows which tiers it can have, and a run imports
only the files of its own tiers.
"""

import re
from functools import cache
from pathlib import Path

import pytest

TIERS = {
    "quick": "part of make test. It is the default: as a mark, it keeps a costly test there",
    "sweep": "one of many quick tests that together cost too much for make test: make test SUITE=sweep",
    "generated": "compares a generated file with its source: make check",
    "slow": "starts a cluster, or needs over a second of CPU time: make test SUITE=slow",
    "extended": "slow, and not required for every change: make test SUITE=extended",
    "bench": "a small benchmark: make test SUITE=bench",
    "browser": "drives a browser: make test SUITE=browser",
    "docker": "needs a Docker engine: make test SUITE=docker",
    "drill": "needs root, and takes minutes: make drill, or make drill-kubernetes",
    "platforms": "needs an emulator: make test SUITE=platforms",
    "site": "needs the built site: make test SUITE=site",
}
#: These tests start daemons as root, so they run only if `--tier` names them.
_ON_REQUEST = ("docker", "drill")

_MARK = re.compile(rf"\bmark\.({'|'.join(TIERS)})\b")
_MARKS_OF_FILE = re.compile(r"^pytestmark = (?:\[$.*?^\]|[^\n]*)", re.MULTILINE | re.DOTALL)


def tiers_in(source: str) -> set[str]:
    """Return the tiers that the tests of a file with this text can have."""
    has_tier_of_file = any(_MARK.search(marks) for marks in _MARKS_OF_FILE.findall(source))
    return set(_MARK.findall(source)) | (set() if has_tier_of_file else {"quick"})


@cache
def _tiers_in_file(path: Path) -> set[str]:
    source = path.read_text(encoding="utf-8")
    return tiers_in(source) if "def test" in source or path.match("test_*.py") else set()


def tier_of(item: pytest.Item) -> str:
    # pytest keeps the marks of a parameter with those of its function.
    of_parameter = item.callspec.marks if hasattr(item, "callspec") else []
    of_function = [mark for mark in item.own_markers if not any(mark is each for each in of_parameter)]
    levels = [of_parameter, of_function, *(node.own_markers for node in reversed(item.listchain()[:-1]))]

    tiers_by_level = [sorted({mark.name for mark in marks} & TIERS.keys()) for marks in levels]
    for tiers in tiers_by_level:
        if len(tiers) > 1:
            raise pytest.UsageError(f"{item.nodeid} has the tiers {' and '.join(tiers)}: choose one")
    return next((tiers[0] for tiers in tiers_by_level if tiers), "quick")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", default="", help=f"Run only these tiers, separated by commas: {', '.join(TIERS)}.")


def pytest_configure(config: pytest.Config) -> None:
    for name, meaning in TIERS.items():
        config.addinivalue_line("markers", f"{name}: {meaning}")

    if unknown := _chosen(config) - TIERS.keys():
        raise pytest.UsageError(f"there is no tier {min(unknown)}: choose from {', '.join(TIERS)}")


def _chosen(config: pytest.Config) -> set[str]:
    return set(filter(None, config.getoption("tier").split(",")))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    chosen = _chosen(config)
    is_module = collection_path.suffix == ".py" and collection_path.name != "__init__.py"
    if chosen and is_module and chosen.isdisjoint(_tiers_in_file(collection_path)):
        return True
    return None  # False would override `--ignore`


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    chosen = _chosen(config)
    selected = []
    deselected = []
    for item in items:
        tier = tier_of(item)
        if tier not in _tiers_in_file(item.path):
            raise pytest.UsageError(f"--tier={tier} would miss {item.nodeid}: write pytest.mark.{tier} in its file")
        if tier in _ON_REQUEST and not chosen:
            item.add_marker(pytest.mark.skip(reason=TIERS[tier]))
        (selected if tier in chosen or not chosen else deselected).append(item)

    items[:] = selected
    config.hook.pytest_deselected(items=deselected)
