"""The Python examples of the manual pass `mypy --strict`, are safe to copy, and connect and enqueue in one way."""

import ast
import re
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.docs.blocks import ROOT, Block
from tests.docs.programs import is_continuation, module_name

_EXAMPLE = re.compile(r"^ *```python\n(.*?)^ *```", re.MULTILINE | re.DOTALL)
#: Django and Celery have no type annotations, so neither have their decorators.
_UNTYPED_DECORATOR = "# mypy: allow-untyped-decorators"
#: Name of a block -> the lines that it needs before it, because it is a part of a file, or uses an untyped package.
PREAMBLES = {
    'docs/integrations/django.md: RAFTQ_WORKER = "mysite.jobs.wo': "INSTALLED_APPS: list[str] = []",
    "docs/integrations/celery.md: # shop.py": _UNTYPED_DECORATOR,
    "docs/integrations/porting.md: # shop.py, continued": f"{_UNTYPED_DECORATOR}\nimport celery\napp = celery.Celery()",
    'docs/integrations/django.md: INSTALLED_APPS += ["raftq.djan': "INSTALLED_APPS: list[str] = []",
    "docs/integrations/django.md: from django.tasks import task": _UNTYPED_DECORATOR,
    "docs/integrations/django.md: from raftq.django import task_": (
        f"{_UNTYPED_DECORATOR}\nfrom django.tasks import task"
    ),
    "docs/integrations/sqs.md: from testcontainers.core.conta": '# mypy: disable-error-code="import-not-found"',
}
#: Name of a block -> the module that the text of its page says it is.
MODULES = {
    "docs/integrations/django.md: from raftq import Worker": "mysite.jobs",
    "docs/integrations/django.md: from django.tasks import task": "shop.tasks",
    "docs/integrations/django.md: from django.contrib.auth.model": "accounts.tasks",
}


class Example(NamedTuple):
    block: Block
    #: The number of its first line in the page.
    line: int

    def place(self, line: int) -> str:
        return f"{self.block.page}:{self.line + line - 1}"


def examples_of(page: Path) -> list[Example]:
    text, name = page.read_text(encoding="utf-8"), page.relative_to(ROOT).as_posix()
    return [
        Example(Block(name, "python", textwrap.dedent(found[1])), text.count("\n", 0, found.start(1)) + 1)
        for found in _EXAMPLE.finditer(text)
    ]


EXAMPLES = {
    page: examples_of(page)
    for page in (ROOT / "README.md", ROOT / "examples/recipes.md", *sorted(ROOT.glob("docs/**/*.md")))
}


def modules_of(examples: list[Example]) -> dict[str, str]:
    """Join the examples of one page with their continuations. Each line keeps its number in the page."""
    modules: dict[str, str] = {}
    program = None
    for block, line in examples:
        name = module_name(block.text) or MODULES.get(block.name)
        if name is None and is_continuation(block.text) and block.name not in PREAMBLES:
            name = program
        if name is None or (name in modules and not is_continuation(block.text)):
            name = program = f"line_{line}"
        before = modules.get(name, PREAMBLES.get(block.name, ""))
        modules[name] = before + "\n" * (line - 1 - before.count("\n")) + block.text
    return modules


def write_package(examples: list[Example], folder: Path) -> None:
    modules = modules_of(examples)
    own = "|".join(map(re.escape, modules))
    for name, text in modules.items():
        file = folder / f"{name.replace('.', '/')}.py"
        file.parent.mkdir(parents=True, exist_ok=True)
        for package in (folder, file.parent):
            (package / "__init__.py").touch()
        text = re.sub(rf"^from ({own}) import", rf"from {folder.name}.\1 import", text, flags=re.MULTILINE)
        file.write_text(re.sub(rf"^import ({own})$", rf"from {folder.name} import \1", text, flags=re.MULTILINE))


@pytest.mark.slow
@pytest.mark.timeout(900)  # without the cache that `make check` leaves, mypy first analyzes all of raftq
def test_every_example_passes_mypy_strict(tmp_path: Path) -> None:
    """An error names the page as a folder, and the line in the page."""
    for page, examples in EXAMPLES.items():
        write_package(examples, tmp_path / f"{page.stem.replace('-', '_')}_md")
    command = [sys.executable, "-m", "mypy", "--strict", *sorted(tmp_path.iterdir())]
    checked = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert checked.returncode == 0, checked.stdout.replace(f"{tmp_path}/", "") + checked.stderr


def test_each_preamble_belongs_to_an_example() -> None:
    names = {example.block.name for examples in EXAMPLES.values() for example in examples}
    assert len(names) > 30
    assert {*PREAMBLES, *MODULES} - names == set()


def calls(node: ast.AST, is_async: bool = False) -> Iterator[tuple[ast.Call, bool]]:
    """Yield each call, and whether it stands in an async function."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        is_async = isinstance(node, ast.AsyncFunctionDef)
    if isinstance(node, ast.Call):
        yield node, is_async
    for child in ast.iter_child_nodes(node):
        yield from calls(child, is_async)


def deviations(text: str, page_text: str) -> Iterator[tuple[int, str]]:
    """Yield the line and the advice for each call that the manual writes differently elsewhere."""
    functions = re.findall(r"\bdef (\w+)", page_text)  # only a handler or a task is a function with these methods
    for call, is_async in calls(ast.parse(text)):
        owner, _, name = ast.unparse(call.func).rpartition(".")
        if owner in functions and name in ("enqueue", "enqueue_many") and is_async:
            yield call.lineno, f"write `await {owner}.a{name}` in async code"
        if name in ("aenqueue", "aenqueue_many") and not is_async:
            yield call.lineno, f"write `{name[1:]}` in plain code"
        if name in ("Client", "AsyncClient", "Worker"):
            given = [*call.args, *(each.value for each in call.keywords if each.arg in ("urls", "token"))]
            if any(isinstance(each, ast.Constant | ast.List | ast.JoinedStr) for each in given):
                yield call.lineno, f"write `{name}()`, which reads RAFTQ_URL and RAFTQ_TOKEN"


def test_examples_connect_and_enqueue_in_one_way() -> None:
    found = [
        f"{example.place(line)}: {advice}"
        for examples in EXAMPLES.values()
        for example in examples
        for line, advice in deviations(example.block.text, "".join(each.block.text for each in examples))
    ]
    assert found == []


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("async def view(): await send.enqueue(1)", "write `await send.aenqueue` in async code"),
        ("asyncio.run(send.aenqueue(1))", "write `enqueue` in plain code"),
        ("Client('http://127.0.0.1:7701')", "write `Client()`, which reads RAFTQ_URL and RAFTQ_TOKEN"),
        ("raftq.Worker(token='rq_1')", "write `Worker()`, which reads RAFTQ_URL and RAFTQ_TOKEN"),
    ],
)
def test_another_way_is_noticed(text: str, advice: str) -> None:
    assert list(deviations(text, "def send(): ...")) == [(1, advice)]


def handlers_without_limit(text: str) -> list[int]:
    """Return their lines. Every handler retries, and without `retries` or `dead_letter_queue` it never stops."""
    lacking = [
        (ast.unparse(call.func).rpartition(".")[2], call.lineno)
        for call, _ in calls(ast.parse(text))
        if {"retries", "dead_letter_queue"}.isdisjoint(each.arg for each in call.keywords)
    ]
    if "Worker" not in dict(lacking):
        return []
    return [line for name, line in lacking if name in ("handler", "bulk_handler")]


@pytest.mark.sweep
def test_every_handler_of_an_example_has_a_limit() -> None:
    sources = [(page, text) for page, examples in EXAMPLES.items() for text in modules_of(examples).values()]
    sources += [(file, file.read_text(encoding="utf-8")) for file in ROOT.glob("examples/**/*.py")]
    found = [
        f"{file.relative_to(ROOT)}:{line}"
        for file, text in sources
        if "def test_" not in text or "retries" in text  # a test's worker only stands in for the application's
        for line in handlers_without_limit(text)
    ]
    assert found == []


@pytest.mark.parametrize(
    ("worker", "handler", "lines"),
    [("", "", [2]), ("retries=3", "", []), ("dead_letter_queue='d'", "", []), ("", "dead_letter_queue='d'", [])],
)
def test_a_missing_limit_is_noticed(worker: str, handler: str, lines: list[int]) -> None:
    text = f"worker = Worker({worker})\n@worker.handler('q', {handler})\ndef send(): ..."
    assert handlers_without_limit(text) == lines
