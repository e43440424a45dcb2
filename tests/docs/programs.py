"""The examples of a guide, each with the output that the page shows for it.

A Python block is one of three things:

- A module, if its first line is like `# tasks.py` or `# tasks.py, continued`.
- A program, if it imports something.
- Otherwise the continuation of the previous program.
"""

import re
from typing import NamedTuple

from tests.docs.blocks import NOT_RUN, ROOT, Block

_HEADING_OR_BLOCK = re.compile(
    r"^#+ (?P<heading>[^\n]*)|^```(?P<language>\w+)\n(?P<text>.*?)^```", re.MULTILINE | re.DOTALL
)
_LOCAL_URL = "http://127.0.0.1:7701"


class Program(NamedTuple):
    #: The nearest heading above the program.
    heading: str
    language: str
    text: str
    #: The block of text that follows under the same heading, if there is one.
    output: str = ""

    def for_node(self, url: str) -> str:
        """Return the program with the URL of a test's node in any text. Its clients read RAFTQ_URL."""
        return self.text.replace(_LOCAL_URL, url)


def module_name(text: str) -> str | None:
    found = re.match(r"# (\w+)\.py\b", text)
    return found[1] if found else None


def is_continuation(text: str) -> bool:
    if module_name(text):
        return text.partition("\n")[0].endswith("continued")
    return not re.search(r"^(from|import) ", text, re.MULTILINE)


def programs_of(page: str) -> list[Program]:
    """Return the page's blocks of Python and of shell commands."""
    programs: list[Program] = []
    heading = ""
    for found in _HEADING_OR_BLOCK.finditer((ROOT / page).read_text(encoding="utf-8")):
        language, text = found["language"], found["text"]
        if found["heading"]:
            heading = found["heading"]
        elif language in ("python", "sh") and Block(page, language, text).name not in NOT_RUN:
            programs.append(Program(heading, language, text))
        elif language == "text" and programs and programs[-1].heading == heading:
            programs[-1] = programs[-1]._replace(output=text)
    return programs
