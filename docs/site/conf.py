"""`make site` builds the manual with Sphinx. The pages are the files that GitHub shows, unchanged."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]

#: The reader's questions, and the pages that answer them. A page that does not exist is left out.
MENU = {
    "How do I write a program?": ("docs/guide", "docs/django", "examples/README"),
    "How do I move to it?": ("docs/celery", "docs/sqs", "docs/sns"),
    "How do I run it?": ("docs/machines", "docs/kubernetes", "docs/growth"),
    "How do I keep it running?": (
        "docs/operations",
        "docs/monitoring",
        "docs/runbooks",
        "docs/disaster-recovery",
        "docs/archive",
        "docs/security",
    ),
    "Why does my message not arrive?": ("docs/problems", "docs/dashboard"),
    "Is it safe, and fast?": ("docs/semantics", "docs/proof", "docs/testing", "docs/benchmarks"),
    "Where do I look up ...?": ("docs/words", "docs/client", "docs/api", "docs/cli", "docs/configuration", "CHANGELOG"),
    "How does it work?": (
        "docs/architecture",
        "docs/internals",
        "CONTRIBUTING",
        *(f"{design.parent.name}/DESIGN" for design in sorted(ROOT.glob("*/DESIGN.md"))),
    ),
}

project = html_title = "raftq"
root_doc = "README"
include_patterns = [f"{page}.md" for page in (root_doc, *sum(MENU.values(), ()))]
exclude_patterns = [".*", "build", "data", "src", "tests"]  # not searched for pages
extensions = ["myst_parser", "sphinxcontrib.mermaid"]
myst_heading_anchors = 6
myst_fence_as_directive = ["mermaid"]
mermaid_use_local = "mermaid.esm.min.mjs"
mermaid_height = "auto"
html_theme = "furo"
html_static_path = [str(ROOT / "build" / "mermaid"), "tables.css"]
html_css_files = ["tables.css"]
html_favicon = str(ROOT / "api" / "dashboard" / "page" / "icon.svg")
html_copy_source = False


def prepare(_app: Any, page: str, source: list[str]) -> None:
    """Add the menu to the first page. Turn links to folders into text: only GitHub shows folders."""
    folder = (ROOT / page).parent
    source[0] = re.sub(
        r"\[([^\]]+)\]\(([\w./-]+)\)", lambda link: link[1] if (folder / link[2]).is_dir() else link[0], source[0]
    )
    if page == root_doc:
        for question, pages in MENU.items():
            found = "\n".join(page for page in pages if (ROOT / f"{page}.md").exists())
            source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {question}\n\n{found}\n```\n"


def setup(app: Any) -> None:
    app.connect("source-read", prepare)
