"""`make check` refuses packed assignments, nested conditional expressions and `x = x + y`."""

import pytest

from tools.folded_statements import ACCUMULATED, NESTED, PACKED, findings, main

pytestmark = pytest.mark.sweep


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("a, b = 1, f()", PACKED),
        ("self.a, self.b = a, b", PACKED),
        ("old, self.items = self.items, []", PACKED),
        ("(a, b), c = pair, 1", PACKED),
        ("a, b = (1, 2) if x else (3, 4)", PACKED),
        ("a, b = f() if x else (3, 4)", PACKED),
        ("a, b = (1, 2) if x else f()", PACKED),
        ("a = a + 1", ACCUMULATED),
        ("self.a = self.a - f(b)", ACCUMULATED),
        ("a[key] = a[key] + 1", ACCUMULATED),
        ("a = 1 if x else 2 if y else 3", NESTED),
        ("a = f(1 if x else 2) if y else 3", NESTED),
        ("a = f'{1 if x else 2}' if y else ''", NESTED),
    ],
)
def test_a_folded_statement_is_found(source, message):
    assert findings(f"def f():\n    {source}") == [(2, message)]


@pytest.mark.parametrize(
    "source",
    [
        "a, b = b, a",
        "self.a, b = b, self.a + 1",
        "a, b = (b, a) if x else pair",
        "a, b = f() if x else g()",
        "a += 1",
        "a = b + a",
        "a = b = a + 1",
        "a = [*a, *b]",
        "a = a | b",
        "a, b = pair",
        "pair = a, b",
        "a, b, c = *pair, 1",
        "f(1 if x else 2, 3 if y else 4)",
    ],
)
def test_swaps_unpacking_and_plain_conditionals_are_allowed(source):
    assert findings(source) == []


def test_the_check_follows_links_and_names_the_line(tmp_path, capsys):
    (tmp_path / "package").mkdir()
    (tmp_path / "src").mkdir()
    (tmp_path / "src/link").symlink_to(tmp_path / "package")
    module = tmp_path / "src/link/module.py"
    module.write_text("a = 1\n")
    assert main([str(tmp_path / "src")]) == 0
    module.write_text("a = 1\nb, c = 2, 3\n")
    assert main([str(tmp_path / "src")]) == 1
    assert capsys.readouterr().out == f"{module}:2: {PACKED}\n"


def test_a_misspelled_folder_fails_the_check(tmp_path):
    assert main([str(tmp_path / "missing")]) == 1
