"""`make site` builds the manual with Sphinx. The pages are the Markdown files that GitHub shows.

With `make site URL=https://...`, the site describes a published release: its commands install the release's package,
and clone the repository from that URL.
"""

import os
import re
import sys
from pathlib import Path
from typing import Any

import raftq

ROOT = Path(__file__).parents[2]
sys.path.append(str(Path(__file__).parent))

import python_api  # noqa: E402 - it is next to this file

#: The parts of the manual, and their pages in reading order. A page that does not exist is left out.
MENU = {
    "Getting started": (
        "docs/README",
        "docs/getting-started/concepts",
        "docs/getting-started/install",
        "docs/getting-started/tutorial",
        "docs/getting-started/non-goals",
        "docs/getting-started/proof",
    ),
    "Writing jobs": (
        "docs/writing-jobs/tasks",
        "docs/writing-jobs/workers",
        "docs/writing-jobs/bodies",
        "docs/writing-jobs/timeouts",
        "docs/writing-jobs/processes",
        "docs/writing-jobs/middleware",
        "docs/writing-jobs/retries",
        "docs/writing-jobs/dead-letters",
        "docs/writing-jobs/outages",
        "docs/writing-jobs/idempotency",
        "docs/writing-jobs/checkpoints",
        "docs/writing-jobs/schedules",
        "docs/writing-jobs/queues",
        "docs/writing-jobs/groups",
        "docs/writing-jobs/results",
        "docs/writing-jobs/cancel",
        "docs/writing-jobs/workflows",
        "docs/writing-jobs/signals",
        "docs/writing-jobs/handlers",
        "docs/writing-jobs/topics",
        "docs/writing-jobs/client",
        "docs/writing-jobs/models",
        "docs/writing-jobs/testing",
        "docs/writing-jobs/deploy",
        "docs/writing-jobs/apply",
        "docs/writing-jobs/worker-monitoring",
        "docs/writing-jobs/encryption",
        "examples/recipes",
        "examples/README",
    ),
    "Integrations": (
        "docs/integrations/django",
        "docs/integrations/outbox",
        "docs/integrations/hosts",
        "docs/integrations/webhooks",
        "docs/integrations/celery",
        "docs/integrations/porting",
        "docs/integrations/sqs",
        "docs/integrations/sns",
        "docs/integrations/rabbitmq",
    ),
    "Operating": (
        "docs/operating/one-node",
        "docs/operating/machines",
        "docs/operating/docker",
        "docs/operating/docker-machines",
        "docs/operating/kubernetes",
        "docs/operating/kubernetes-recovery",
        "docs/operating/by-hand",
        "docs/operating/security",
        "docs/operating/proxies",
        "docs/operating/erasure",
        "docs/operating/monitoring",
        "docs/operating/dashboard",
        "docs/operating/operations",
        "docs/operating/growth",
        "docs/operating/problems",
        "docs/operating/halts",
        "docs/operating/archive",
        "docs/operating/backups",
        "docs/operating/disaster-recovery",
        "docs/operating/standby",
        "docs/operating/old-site",
        "docs/runbooks",
    ),
    "Reference": (
        "docs/reference/semantics",
        "docs/reference/limits",
        "docs/reference/benchmarks",
        "docs/reference/words",
        "docs/reference/python-api",
        "docs/reference/values",
        "docs/reference/task-rules",
        "docs/reference/worker-rules",
        "docs/reference/declared-settings",
        "docs/reference/stopping-jobs",
        "docs/reference/process-rules",
        "docs/reference/middleware-rules",
        "docs/reference/log-rules",
        "docs/reference/handler-rules",
        "docs/reference/failure-rules",
        "docs/reference/outage-rules",
        "docs/reference/checkpoint-rules",
        "docs/reference/secrets-in-urls",
        "docs/reference/schedule-rules",
        "docs/reference/result-rules",
        "docs/reference/cancellation-rules",
        "docs/reference/workflow-rules",
        "docs/reference/signal-rules",
        "docs/reference/testing-rules",
        "docs/reference/deploy-rules",
        "docs/reference/client-rules",
        "docs/reference/outbox-rules",
        "docs/reference/django-rules",
        "docs/reference/celery-transport",
        "docs/reference/api",
        "docs/reference/api-queues",
        "docs/reference/api-stream",
        "docs/reference/api-cluster",
        "docs/reference/cli",
        "docs/reference/configuration",
        "docs/reference/setup",
        "docs/reference/metrics",
        "docs/reference/access",
        "docs/reference/causes",
        "docs/reference/exit-codes",
        "docs/reference/repairs",
        "docs/reference/backup-rules",
        "docs/reference/data-folders",
        "docs/reference/stability",
        "docs/reference/upgrading",
        "src/raftq/client/TYPES",
        "CHANGELOG",
        "SECURITY",
    ),
    "Internals": (
        "docs/internals/architecture",
        "CONTRIBUTING",
        "contributing/implementation",
        "contributing/glossary",
        "contributing/extending",
        "contributing/guarantees",
        "contributing/releasing",
        *(f"{design.parent.name}/DESIGN" for design in sorted(ROOT.glob("*/DESIGN.md"))),
        "api/repairs/DESIGN",
        "api/dashboard/DESIGN",
        "src/raftq/queues/DESIGN",
        "src/raftq/client/DESIGN",
        "src/raftq/client/connection/DESIGN",
        "src/raftq/worker/DESIGN",
    ),
}
#: The site's search finds only what users of today's release need.
NOT_SEARCHED = {*MENU["Internals"], "src/raftq/client/TYPES"} - {"docs/internals/architecture"}

project = html_title = "raftq"
root_doc = "README"
include_patterns = [f"{page}.md" for page in (root_doc, *sum(MENU.values(), ()))]
exclude_patterns = [".*", "build", "data", "tests"]  # not searched for pages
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


def as_published(text: str, repository: str) -> str:
    """Fill in the placeholders of the install commands, and remove the sentences that explain them."""
    text = re.sub(r"(?<=git\+)URL\b|(?<=git clone )/path/to/raftq", repository, text)
    text = re.sub(r"Replace\s+`URL`\s+with[^.:]*\.\s?", "", text)

    # setup.py does the same for the package's page.
    text = re.sub(r"'/path/to/(raftq\[[\w,]+\])'", rf"'\1=={raftq.__version__}'", text)
    return re.sub(r"(?s)(Give pip|Replace `/path/to/raftq` with)\s+the\s+path\s.*?\.(?=\s)", "", text)


def prepare(_app: Any, page: str, source: list[str]) -> None:
    """Adapt a page to the site: add the menu and the API reference, and fill in the URL of the repository.

    Links to folders become text, since only GitHub shows folders.
    """
    folder = (ROOT / page).parent
    source[0] = re.sub(
        r"\[([^\]]+)\]\(([\w./-]+)\)", lambda link: link[1] if (folder / link[2]).is_dir() else link[0], source[0]
    )
    if repository := os.environ.get("REPOSITORY"):
        source[0] = as_published(source[0], repository)
    if page == "docs/reference/python-api":
        source[0] = python_api.expand(source[0])
    if page == "src/raftq/client/TYPES":
        reference = (ROOT / "docs/reference/python-api.md").read_text(encoding="utf-8")
        source[0] = python_api.expand_types(source[0], reference)
    if page in NOT_SEARCHED:
        source[0] = f"---\nnosearch: true\n---\n\n{source[0]}"
    if page == root_doc:
        for part, pages in MENU.items():
            found = "\n".join(page for page in pages if (ROOT / f"{page}.md").exists())
            source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {part}\n\n{found}\n```\n"


def setup(app: Any) -> None:
    app.connect("source-read", prepare)
