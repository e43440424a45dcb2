"""The API reference lists every public name, and the docstrings of these names describe their parameters."""

import ast
import inspect
import pkgutil
import re
import textwrap
from importlib import import_module
from typing import Any

import pytest

from docs.site.public_names import ENTRY, data_types, members
from tests.docs.blocks import ROOT
from tools import python_api_page

PAGE = ROOT / "docs/reference/python-api.md"
LISTED = {name: pkgutil.resolve_name(name) for name, _ in ENTRY.findall(PAGE.read_text(encoding="utf-8"))}
#: Every listed class and function, and the methods and properties of the classes.
PUBLIC: dict[str, Any] = LISTED | {
    f"{name}.{member_name}": getattr(member, "fget", member)
    for name, owner in LISTED.items()
    for member_name, member in members(owner).items()
    if inspect.isfunction(member) or isinstance(member, property)
}
#: Parameters that many methods share. The docstring of `AsyncClient` describes them once.
SHARED = {"queue", "topic", "schedule", "node", "message_id", "consistency", "request_id", "request_seconds", "request"}


def test_every_exported_name_is_listed() -> None:
    modules = ("raftq", "raftq.outbox", "raftq.django", "raftq.testing")
    assert {f"{module}.{name}" for module in modules for name in import_module(module).__all__} - set(LISTED) == set()


@pytest.mark.generated
def test_the_page_is_up_to_date() -> None:
    page = PAGE.read_text(encoding="utf-8")
    assert python_api_page.generate(page) == page, "run `make docs`"

    types_page = python_api_page.TYPES_PAGE.read_text(encoding="utf-8")
    assert python_api_page.generate_types(types_page, page) == types_page, "run `make docs`"


def test_a_listed_class_gets_its_source_its_signature_and_a_line_for_each_method() -> None:
    first, *methods = python_api_page.entry("raftq.Lifespan").splitlines()
    assert first.startswith("- [`raftq.Lifespan`](../../src/raftq/worker/lifespan.py): A shared resource of a worker")
    assert "  # What the function has yielded in this process.\n  value: T\n" in "\n".join(methods)
    assert "seconds: PauseLength | None = None" in python_api_page.entry("raftq.PauseQueue")


def test_a_long_signature_has_a_line_for_each_parameter() -> None:
    worker = python_api_page.entry("raftq.Worker")
    assert "  def handler(\n      queue: str,\n      *,\n      concurrency: int | None = None,\n" in worker
    assert "  def stop() -> None\n" in worker


def test_every_public_name_has_a_docstring() -> None:
    others = {kind.__name__: kind for kind in data_types(list(LISTED.values()))}
    assert len(PUBLIC) > 200
    assert [name for name, value in (PUBLIC | others).items() if not value.__doc__] == []


def test_docstrings_describe_all_parameters() -> None:
    missing = []
    for name, value in PUBLIC.items():
        text = value.__doc__ or ""
        if inspect.isfunction(value) or "Args:" in text:
            parameters = set(inspect.signature(value).parameters) - {"self", *SHARED}
            described = re.findall(r"(?:^ +\**|, )(\w+)(?=(?:, \w+)*: )|`(\w+)`", text, re.MULTILINE)
            missing += [f"{name}({each})" for each in parameters.difference(*described)]
    assert missing == []


def test_examples_are_valid_python() -> None:
    examples = [
        textwrap.dedent(example)
        for value in PUBLIC.values()
        for example in re.findall(r"^Example::\n((?:\n|    .*\n?)+)", inspect.getdoc(value) or "", re.MULTILINE)
    ]
    assert len(examples) > 20
    for example in examples:
        compile(example, "example", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)


def test_the_reference_shows_models_and_dictionaries_as_what_they_are() -> None:
    page = PAGE.read_text(encoding="utf-8")
    assert "reasons: list[Reason]" in python_api_page.entry("raftq.client.models.Reasons")
    assert re.search(r"Stats`\]\S+ \(a `dict`", page)


def test_the_examples_import_only_public_names() -> None:
    listed = set(
        re.findall(r"\[`(raftq[\w.]+)`\]", (ROOT / "docs/reference/python-api.md").read_text(encoding="utf-8"))
    )
    modules = {name.rpartition(".")[0] for name in listed} | {"raftq.celery"}  # see docs/reference/stability.md
    files = {*ROOT.glob("examples/**/*.py"), *ROOT.glob("examples/*.md"), *ROOT.glob("docs/**/*.md")}
    for file in files - {ROOT / "examples/counter.py"}:  # which says that it shows the internal engine
        imported = re.findall(r"^ *from (raftq[\w.]*) import", file.read_text(encoding="utf-8"), re.MULTILINE)
        assert set(imported) <= modules, file
