"""Errors of older nodes: says which release a feature needs, and reads the error sentences of nodes up to 0.6.0.

The rest of the client reads only the fields of an error.
"""

from __future__ import annotations

import re
from typing import Any

#: Status -> the pattern of a sentence, and the fields that newer nodes send with it. Named groups become fields too.
_SENTENCES: dict[int, tuple[str, dict[str, Any]]] = {
    403: (r"^This token lacks produce on the batch (?P<batch>\S+)", {}),
    409: (r"^[Tt]he batch \S+ was cancelled", {"batch_cancelled": True}),
    413: (r"request takes at most [\d,]+ ", {"reason": "too_many_items"}),
    422: (r"^(?P<field>\S+): (there is no such field|is not a query parameter)", {"reason": "unknown_field"}),
    429: (r"max_bytes is (?P<max_bytes>\d+), the queue has \d+, and (?P<new_bytes>\d+) more would come", {}),
}


def needs_release(feature: str, release: str) -> str:
    """Return the error message for a node that is too old. `feature` is a singular, such as "Cancelling a batch"."""
    return f"{feature} needs raftq {release}: upgrade every node"


#: Regex and replacement for the error with which an older node refuses the unknown setting `max_leased`. The node's own
#: text would suggest another setting, which has a different meaning.
OLDER_NODE_HINT = (r"^max_leased: there is no such field.*", needs_release("max_leased", "0.5.0"))
#: All such pairs, for Python programs.
UPGRADE_HINTS = (
    OLDER_NODE_HINT,
    (r"^seconds: there is no such field$", needs_release("a pause with `seconds`", "0.5.0")),
    (
        r"^(progress has [\d,]+ bytes as JSON, and may have 1,024).*",
        needs_release(r"\1. Larger progress or a checkpoint", "0.6.0"),
    ),
)


def with_new_fields(status: int, problem: dict[str, Any]) -> dict[str, Any]:
    """Return the problem document with the fields that an older node states only in `detail`."""
    if status in _SENTENCES:
        pattern, fields = _SENTENCES[status]
        if found := re.search(pattern, str(problem.get("detail"))):
            parsed = {name: int(text) if name.endswith("_bytes") else text for name, text in found.groupdict().items()}
            return fields | parsed | problem
    return problem
