"""The Python programs of a page, each with the output that the page shows for it."""

from __future__ import annotations

import re
from typing import NamedTuple

from tests.docs.blocks import ROOT

_HEADING_OR_PROGRAM = re.compile(
    r"^#+ (?P<heading>[^\n]*)|^```python\n(?P<text>.*?)^```(?:\n\n```text\n(?P<output>.*?)^```)?",
    re.MULTILINE | re.DOTALL,
)
_LOCAL_URL = "http://127.0.0.1:7701"


class Program(NamedTuple):
    #: The nearest heading above the program.
    heading: str
    text: str
    #: The block of text that follows the program, if there is one.
    output: str | None

    def for_node(self, url: str) -> str:
        """Return the program with the URL of a test's node in any text. Its clients read RAFTQ_URL."""
        return self.text.replace(_LOCAL_URL, url)


def programs_of(page: str) -> list[Program]:
    programs, heading = [], ""
    for found in _HEADING_OR_PROGRAM.finditer((ROOT / page).read_text(encoding="utf-8")):
        if found["heading"]:
            heading = found["heading"]
        else:
            programs.append(Program(heading, found["text"], found["output"]))
    return programs
