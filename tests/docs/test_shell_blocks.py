"""The shell blocks of the documents work when a reader pastes them into bash or into an interactive zsh."""

import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.docs.blocks import PAGES, ROOT, of

_SHELLS = {"sh", "bash", "zsh", "shell", "console"}
#: Text that the shell does not interpret: the body of a here-document, an escaped character, or a quoted string.
_LITERAL = re.compile(r"""<<-? *['"]?(\w+)['"]?.*?^\t*\1$|\\.|'[^']*'|"(?:\\.|[^"\\])*\"""", re.MULTILINE | re.DOTALL)
#: What goes wrong in zsh -> a pattern that finds it outside literal text.
_TRAPS = {
    "an interactive zsh takes a comment for arguments: move it into the text": re.compile(r"(?:^|[\s;&|(])#"),
    "zsh takes brackets for a file pattern: quote the word": re.compile(r"\w\[[\w,-]+\]"),
    "zsh takes ? and * for a file pattern: quote the word": re.compile(r"://\S*[?*]|\w:[\w.]*\*"),
}


def pasted_commands(language: str, text: str) -> str:
    """Return the part of a block that a reader pastes. A script with a shebang is saved as a file instead."""
    text = textwrap.dedent(text)
    if language not in _SHELLS or text.startswith("#!"):
        return ""
    if language == "console":
        return "".join(re.findall(r"^\$ ((?:.*\\\n)*.*\n)", text, re.MULTILINE))
    return text


def traps(language: str, text: str) -> Iterator[str]:
    for line in _LITERAL.sub("_", pasted_commands(language, text)).splitlines():
        yield from (f"{line}: {advice}" for advice, pattern in _TRAPS.items() if pattern.search(line))


@pytest.mark.sweep
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.relative_to(ROOT).as_posix())
def test_a_pasted_block_has_no_comment_and_no_unquoted_pattern(page: Path) -> None:
    assert [trap for block in of(page) for trap in traps(block.language, block.text)] == []


def test_every_markdown_file_of_the_source_folders_is_checked() -> None:
    folders = {page.relative_to(ROOT).parts[0] for page in PAGES} | {"deploy", "src", "tests", "tools"}
    assert {file for folder in folders for file in (ROOT / folder).rglob("*.md")} <= set(PAGES)


@pytest.mark.parametrize(
    ("language", "text"),
    [
        ("sh", "raftq up  # three nodes\n"),
        ("bash", "# start it\nraftq up\n"),
        ("sh", "raftq up  # it's local\nraftq enqueue jobs 'a b'\n"),
        ("console", "$ raftq why \\\n  jobs  # one queue\nnothing is stuck\n"),
        ("sh", "pip install raftq[server]\n"),
        ("sh", "curl http://127.0.0.1:7701/q/jobs/take?wait=1\n"),
        ("sh", "raftq tokens create shop --grant produce:orders.*\n"),
    ],
)
def test_a_trap_is_noticed(language: str, text: str) -> None:
    assert len(list(traps(language, text))) == 1


@pytest.mark.parametrize(
    ("language", "text"),
    [
        ("sh", "#!/bin/sh\n# a saved script\n"),
        ("sh", "body=${leased#*  }; echo \"a # b\" 'raftq[server]' URL#main\n"),
        ("sh", "cat > raftq.toml <<'EOF'\n# a setting\nEOF\n"),
        ("console", "$ curl localhost:7701/metrics\n# HELP raftq_up\n"),
        ("python", "print()  # no shell\n"),
    ],
)
def test_harmless_text_is_accepted(language: str, text: str) -> None:
    assert list(traps(language, text)) == []
