"""The manual as a site. Its menu is complete, a broken link fails the build, and it asks no other host."""

import os
import re
import runpy
import shutil
import subprocess
import sys
from collections import Counter
from importlib.util import find_spec
from pathlib import Path

import pytest

from raftq import __version__
from tests.docs.blocks import PAGES, ROOT

SETTINGS = ROOT / "docs" / "site" / "conf.py"


def test_every_page_has_one_place_in_the_menu() -> None:
    """A new page belongs into MENU in docs/site/conf.py."""
    pages = sorted(page.relative_to(ROOT).with_suffix("").as_posix() for page in PAGES)
    menu = ["README", *sum(runpy.run_path(str(SETTINGS))["MENU"].values(), ())]
    assert sorted(page for page in menu if (ROOT / f"{page}.md").exists()) == pages


def test_no_two_menu_entries_share_a_title() -> None:
    titles = Counter(page.read_text(encoding="utf-8").lstrip().partition("\n")[0].lower() for page in PAGES)
    assert [title for title, count in titles.items() if count > 1 or not title.startswith("# ")] == []


def test_the_search_ranks_down_pages_that_exist() -> None:
    scorer = SETTINGS.with_name("search_scorer.js").read_text(encoding="utf-8")
    [overview] = re.findall(r"_PAGES = /(.*)/;", scorer)
    pages = {page.stem: page.relative_to(ROOT).with_suffix("").as_posix() for page in PAGES}
    assert re.search(overview, pages["semantics"])


def built(folder: Path, text: str) -> subprocess.CompletedProcess[str]:
    """Build a site of two pages in `folder`, one with this text."""
    if find_spec("sphinx") is None:
        pytest.skip("needs Sphinx: make test SUITE=site")
    for name, content in {"README.md": "# One\n", "docs/writing-jobs/workers.md": f"# Two\n\n{text}\n"}.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(content)
    shutil.copytree(SETTINGS.parent, folder / "docs" / "site")
    (folder / "build" / "mermaid").mkdir(parents=True)
    shutil.copytree(ROOT / "api" / "dashboard" / "page", folder / "api" / "dashboard" / "page")
    command = [sys.executable, "-m", "sphinx", "-q", "-W", "-c", "docs/site", ".", "build/site"]
    environment = os.environ | {"REPOSITORY": "https://example.org/raftq.git"}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.extended
@pytest.mark.parametrize("link", ["missing.md", "../../README.md#missing", "#missing"])
def test_a_broken_link_fails_the_build(link: str, tmp_path: Path) -> None:
    ended = built(tmp_path, f"[a link]({link})")
    assert ended.returncode == 1
    assert "missing" in ended.stderr


SAMPLE = """[one](../../README.md#one), [a folder](../site)

> [!WARNING]
> Retried forever.

> [!NOTE]
> Good to know.

Replace `URL` with the Git URL of raftq's repository. Replace `/path/to/raftq` with the path of your clone.

```text
pip install 'raftq @ git+URL'
pip install '/path/to/raftq[server]'
git clone /path/to/raftq
```

```mermaid
flowchart LR
  a --> b
```"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("site")
    ended = built(folder, SAMPLE)
    assert (ended.returncode, ended.stderr) == (0, "")
    return folder / "build" / "site"


@pytest.mark.extended
def test_warnings_stand_out_and_code_has_a_copy_button(site: Path) -> None:
    page = (site / "docs/writing-jobs/workers.html").read_text()
    assert re.findall(r'<div class="(?:admonition (\w+)|(\w+) admonition)">', page) == [("warning", ""), ("note", "")]
    assert "[!" not in page
    assert "_static/copybutton.js" in page


@pytest.mark.extended
def test_install_commands_contain_the_url_of_the_repository(site: Path) -> None:
    page = (site / "docs/writing-jobs/workers.html").read_text()
    assert "git+https://example.org/raftq.git" in page
    assert f"raftq[server]=={__version__}" in page
    assert "/path/to" not in page
    assert "Replace" not in page


@pytest.mark.extended
def test_pages_load_nothing_from_other_hosts(site: Path) -> None:
    texts = "".join(file.read_text() for kind in ("html", "css", "js") for file in site.rglob(f"*.{kind}"))
    loaded = re.findall(r"""(?:\bsrc=|\bfrom |\bimport\(?|@import |url\()["' ]*(?:https?:)?//[^"')]+""", texts)
    assert loaded + re.findall(r'<link[^>]+href="(?:https?:)?//[^"]+', texts) == []
    assert 'from "../../_static/mermaid.esm.min.mjs"' in texts
