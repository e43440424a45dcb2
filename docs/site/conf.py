"""`make site` builds the manual with Sphinx. The pages are the Markdown files that GitHub shows.

With `make site URL=https://...`, the install commands contain that URL of the repository instead of a placeholder.
"""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]
sys.path.append(str(Path(__file__).parent))

import python_api  # noqa: E402 - it is next to this file

#: The reader's questions, and the pages that answer them. A page that does not exist is left out.
MENU = {
    "Where do I start?": ("docs/README", "docs/concepts"),
    "How do I write a program?": (
        "docs/install",
        "docs/tutorial",
        "docs/workers",
        "docs/bodies",
        "docs/retries",
        "docs/results",
        "docs/schedules",
        "docs/idempotency",
        "docs/transactions",
        "docs/outbox",
        "docs/queues",
        "docs/groups",
        "docs/workflows",
        "docs/signals",
        "docs/bulk-handlers",
        "docs/checkpoints",
        "docs/topics",
        "docs/encryption",
        "docs/worker-monitoring",
        "docs/testing",
        "docs/django",
        "docs/client",
        "docs/hosts",
        "docs/webhooks",
        "examples/recipes",
        "examples/README",
    ),
    "How do I deploy my program?": ("docs/deploy", "docs/apply"),
    "How do I move to it?": ("docs/celery", "docs/celery-equivalents", "docs/rabbitmq", "docs/sqs", "docs/sns"),
    "How do I run it?": (
        "docs/one-node",
        "docs/machines",
        "docs/docker",
        "docs/kubernetes",
        "docs/kubernetes-recovery",
        "docs/by-hand",
        "docs/growth",
    ),
    "How do I keep it running?": (
        "docs/operations",
        "docs/upgrading",
        "docs/monitoring",
        "docs/grafana",
        "docs/runbooks",
        "docs/disaster-recovery",
        "docs/standby",
        "docs/old-site",
        "docs/archive",
        "docs/security",
        "docs/single-sign-on",
        "docs/erasure",
        "docs/halts",
    ),
    "Why does my message not arrive?": ("docs/problems", "docs/dashboard"),
    "Is it safe, and fast?": ("docs/semantics", "docs/proof", "docs/benchmarks", "docs/stability", "docs/non-goals"),
    "Where do I look up ...?": (
        "docs/words",
        "docs/python-api",
        "docs/api",
        "docs/api-queues",
        "docs/api-stream",
        "docs/api-cluster",
        "docs/cli",
        "docs/configuration",
        "docs/limits",
        "docs/exit-codes",
        "CHANGELOG",
    ),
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
extensions = [
    "myst_parser",
    "python_api",
    "sphinx_copybutton",
    "sphinxcontrib.mermaid",
]
myst_enable_extensions = ["alert"]  # GitHub's `> [!WARNING]`
myst_heading_anchors = 6
myst_fence_as_directive = ["mermaid"]
mermaid_use_local = "mermaid.esm.min.mjs"
mermaid_height = "auto"
html_theme = "furo"
html_static_path = [str(ROOT / "build" / "mermaid"), "manual.css"]
html_css_files = ["manual.css"]
html_search_scorer = str(Path(__file__).parent / "search_scorer.js")
html_favicon = str(ROOT / "api" / "dashboard" / "page" / "icon.svg")
html_copy_source = False
html_show_copyright = False
copybutton_prompt_text = "$ "  # in a block with prompts, copy only the commands

default_role = "code"  # for backticks in docstrings
add_module_names = False
autodoc_preserve_defaults = True
autodoc_type_aliases = {
    name: plain for name, plain in python_api.TYPE_ALIASES.items() if name != "Reason"
}  # a model too
python_maximum_signature_line_length = 80
python_use_unqualified_type_names = True
python_display_short_literal_types = True
toc_object_entries_show_parents = "hide"


def prepare(_app: Any, page: str, source: list[str]) -> None:
    """Adapt a page to the site: add the menu and the API reference, and fill in the URL of the repository.

    Links to folders become text, since only GitHub shows folders.
    """
    folder = (ROOT / page).parent
    source[0] = re.sub(
        r"\[([^\]]+)\]\(([\w./-]+)\)", lambda link: link[1] if (folder / link[2]).is_dir() else link[0], source[0]
    )
    if repository := os.environ.get("REPOSITORY"):
        source[0] = re.sub(r"(?<=git\+)URL\b|\bURL(?=#main)", repository, source[0])
        source[0] = re.sub(r"Replace\s+`URL`\s+with[^.:]*\.\s?", "", source[0])
    if page == "docs/python-api":
        source[0] = python_api.expand(source[0])
    if page == root_doc:
        for question, pages in MENU.items():
            found = "\n".join(page for page in pages if (ROOT / f"{page}.md").exists())
            source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {question}\n\n{found}\n```\n"


def setup(app: Any) -> None:
    app.connect("source-read", prepare)
