"""The package's instructions for installing raftq."""

import re
import runpy
import sys
import tomllib
from unittest import mock

import pytest

from raftq import __version__
from tests.release.lock import ROOT


@pytest.mark.sweep
def test_no_message_advises_installing_raftq_by_its_name() -> None:
    """Until raftq is published, anyone can register that name on a package index."""
    package = ROOT / "src/raftq"
    files = [*package.glob("*.py"), *(file for folder in package.glob("*/") for file in folder.rglob("*.py"))]
    assert package / "cli/main.py" in files

    by_name = re.compile(r"raftq\[|pip install ['\"]?raftq")
    assert [file for file in files if by_name.search(file.read_text(encoding="utf-8"))] == []


def test_released_extras_still_exist() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    for_users = {"celery", "chaos", "examples", "postgresql", "reload", "server"}
    for_developers = {"browser", "dev", "fuzz", "hosts", "mutants", "release", "site"}
    assert for_users | for_developers <= extras.keys()


def test_the_page_installs_the_release_and_links_to_its_tag(monkeypatch: pytest.MonkeyPatch) -> None:
    setuptools = mock.MagicMock()
    monkeypatch.setitem(sys.modules, "setuptools", setuptools)
    monkeypatch.setenv("REPOSITORY", "https://example.com/raftq.git")
    monkeypatch.chdir(ROOT)
    runpy.run_path("setup.py")
    metadata = setuptools.setup.call_args.kwargs

    page = metadata["long_description"]
    assert re.search(rf"pip install 'raftq\[[\w,]+\]=={__version__}'", page)
    assert re.findall(r"/path/to|your\s+clone", page) == []

    text = " ".join([page, *metadata["project_urls"].values()])
    links = re.findall(r"example.com/raftq/(?:blob|raw)/([^/]+)/([\w./-]+)", text)
    assert {tag for tag, _ in links} == {f"v{__version__}"}
    assert [path for _, path in links if not (ROOT / path).exists()] == []
