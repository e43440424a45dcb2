"""The documents name only links, paths, make targets and tests that exist, and their code blocks are run by tests."""

import re
from pathlib import Path

import pytest

from raftq.api.http.problems import KINDS
from tests.docs.blocks import NOT_RUN, PAGES, PARSED, ROOT, RUN_BY, of

TEXTS = {page: page.read_text(encoding="utf-8") for page in PAGES}
_FENCED = re.compile(r"^ *```.*?^ *```", re.MULTILINE | re.DOTALL)
PROSE = {page: _FENCED.sub("", text) for page, text in TEXTS.items()}
#: Text in backticks, and fenced blocks.
CODE = {page: [*re.findall(r"`([^`\n]+)`", PROSE[page]), *_FENCED.findall(text)] for page, text in TEXTS.items()}
#: A path in backticks is one of this repository if it begins with one of these.
_PATH = re.compile(
    r"(?:api|bench|chaos|cli|client|deploy|docs|examples|node|queues|replication|src|storage|tests|tools)/[\w./-]*"
)
#: Name of a queue in a program, in a command, or in a URL.
_QUEUE = re.compile(
    r"""(?:\b(?:queue|handler|lease|Ack|Enqueue)\(|\b(?:dead_letter_queue|queue|QueueName)=)"([\w.-]+)"
    |\braftq\ (?:enqueue|lease|ack|read|write|tail|reasons|(?:queues|messages)\ \w+)\ ([\w.]+)
    |/(?:q|v1/queues)/([\w.-]+)""",
    re.VERBOSE,
)
#: A page of the manual in source code, with the heading before it or the anchor after it.
_ADDRESS = re.compile(r'(?:"([\w ]+)" in )?(docs/[\w/-]+\.md)(?:#([\w-]+))?')
_SOURCE_SUFFIXES = {".py", ".js", ".json", ".yml", ".yaml", ".service"}
#: Pages whose commands use a new cluster.
_NEW_CLUSTERS = {"docs/operating/kubernetes.md", "docs/operating/operations.md", "docs/operating/security.md"}
#: Heading of GitHub -> anchor.
ANCHORS = {
    page: {
        re.sub(r"[^\w -]", "", found.lower()).replace(" ", "-")
        for found in re.findall(r"^#+ +(.*)$", text, re.MULTILINE)
    }
    | set(re.findall(r'<a id="([\w-]+)">', text))
    for page, text in PROSE.items()
}

pages = pytest.mark.parametrize("page", PAGES, ids=lambda page: page.relative_to(ROOT).as_posix())


@pytest.mark.sweep
@pages
def test_links_resolve(page: Path) -> None:
    for link in re.findall(r"\]\((?![a-z]+:)([^)\s]+)\)", PROSE[page]):
        path, _, anchor = link.partition("#")
        target = (page.parent / path).resolve() if path else page
        assert target.exists(), link
        assert not anchor or anchor in ANCHORS[target], link


@pytest.mark.sweep
@pytest.mark.parametrize("address", (ROOT / "tests/released/manual_links.txt").read_text(encoding="utf-8").split())
def test_an_address_that_a_release_prints_still_exists(address: str) -> None:
    page, _, anchor = address.partition("#")
    [found] = (ROOT / "docs").rglob(page)  # a page may move to another folder, but keeps its file name
    assert anchor in {"", *ANCHORS[found]}


@pytest.mark.sweep
def test_the_pages_and_sections_that_messages_and_comments_name_exist() -> None:
    folders = [
        "api",
        "bench",
        "chaos",
        "deploy",
        "examples",
        "node",
        "replication",
        "src",
        "storage",
        "tools",
    ]
    files = [file for folder in folders for file in (ROOT / folder).rglob("*") if file.suffix in _SOURCE_SUFFIXES]
    files += [ROOT / "cluster.yml", ROOT / "Dockerfile"]
    addresses = {found for file in files for found in _ADDRESS.findall(file.read_text(encoding="utf-8"))}
    assert len(addresses) > 50
    for heading, page, anchor in addresses:
        assert ROOT / page in ANCHORS, page
        assert not anchor or anchor in ANCHORS[ROOT / page], f"{page}#{anchor}"
        assert not heading or f"# {heading}\n" in TEXTS[ROOT / page], f"{page}: {heading}"


def test_the_index_links_to_every_page() -> None:
    linked = re.findall(r"\]\(([\w/-]+\.md)", TEXTS[ROOT / "docs" / "README.md"])
    assert {ROOT / "docs" / page for page in ("README.md", *linked)} == set((ROOT / "docs").rglob("*.md"))


@pytest.mark.sweep
@pages
def test_paths_exist(page: Path) -> None:
    assert [path for path in CODE[page] if _PATH.fullmatch(path) and not (ROOT / path).exists()] == []


def test_make_targets_exist() -> None:
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    code = "\n".join(text for texts in CODE.values() for text in texts if "```pyi" not in text)
    assert set(re.findall(r"\bmake ([a-z][a-z-]*)", code)) <= set(re.findall(r"^([a-z-]+):", makefile, re.MULTILINE))
    for command, kind in ("test SUITE", "suite"), ("bench NAME", "benchmark"), ("chaos NAME", "campaign"):
        assert set(re.findall(rf"\bmake {command}=([a-z-]+)", code)) <= set(re.findall(rf"\n{kind}\.(\S+) =", makefile))


@pytest.mark.generated  # it reads the tests of all stages, as only `make check` does
def test_tests_exist() -> None:
    files = list((ROOT / "tests").rglob("test_*.py"))
    tests = {name for file in files for name in re.findall(r"def (test_\w+)", file.read_text(encoding="utf-8"))}
    checked = [page for page in PAGES if page.name not in {"testing.md", "tutorial.md"}]  # these two define tests
    named = {name for page in checked for name in re.findall(r"\btest_\w+", TEXTS[page])}
    assert named - tests - {file.stem for file in files} == set()


def test_each_listed_guarantee_names_tests() -> None:
    entries = re.findall(r"^- [\w ]+: (.*)", TEXTS[ROOT / "contributing/guarantees.md"], re.MULTILINE)
    assert len(entries) > 80
    assert [entry for entry in entries if not entry.startswith("`test_")] == []


def test_every_block_is_run_or_listed_with_the_reason() -> None:
    blocks = [block for page in PAGES for block in of(page) if block.language not in {"text", "mermaid", "pyi"}]
    blocks = [block for block in blocks if block.page not in PARSED]
    assert {block.name for block in blocks if block.page not in RUN_BY or block.name in NOT_RUN} == set(NOT_RUN)
    assert [test for test in RUN_BY.values() if not (ROOT / test).exists()] == []


def test_the_design_of_the_engine_shows_the_counter_of_the_example() -> None:
    [counter] = [block.text for block in of(ROOT / "replication" / "DESIGN.md") if "class Counter" in block.text]
    assert counter.strip() in (ROOT / "examples" / "counter.py").read_text(encoding="utf-8")


def test_the_log_events_of_monitoring_exist() -> None:
    page = TEXTS[ROOT / "docs/operating/monitoring.md"]
    rows = "".join(re.findall(r"^\| (`[^|]*)\|", page.partition("## Logs")[2], re.MULTILINE))
    code = "".join(
        path.read_text(encoding="utf-8")
        for folder in ("api", "node", "src/raftq/queues", "replication")
        for path in (ROOT / folder).rglob("*.py")
    )
    assert [event for event in re.findall(r"`([^`]+)`", rows) if f'"{event}"' not in code] == []


def test_every_problem_type_is_in_the_page_on_the_api() -> None:
    errors = TEXTS[ROOT / "docs/reference/api.md"].partition("## Errors")[2].partition("\n## ")[0]
    types = re.findall(r"^\| \d[\d, ]* \| ([^|]*) \|", errors, re.MULTILINE)
    assert set(re.findall(r"`([a-z-]+)`", "".join(types))) == set(KINDS)


def test_each_queue_is_used_by_the_programs_of_one_page() -> None:
    """A reader who tries two pages on one cluster would otherwise find messages of the first in the second."""
    pages: dict[str, set[str]] = {}
    for block in (block for page in PAGES for block in of(page) if block.language in {"python", "sh"}):
        if block.page not in {*_NEW_CLUSTERS, *PARSED}:
            for names in _QUEUE.findall(block.text):
                pages.setdefault(next(filter(None, names)), set()).add(block.page)
    assert len(pages) > 20
    assert {queue: used for queue, used in pages.items() if len(used) > 1} == {}
