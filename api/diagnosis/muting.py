"""Reads which types of causes an operator has muted for a queue."""

from typing import Final

from raftq.api.diagnosis.cause_types import TEMPLATES, CauseType
from raftq.queues.views.view import View

#: Key of the queue metadata entry that lists the muted types, separated by spaces.
MUTED_KEY: Final = "raftq.muted"


def muted_types(view: View, key: str) -> list[CauseType]:
    """Return the cause types that are muted for a queue. A partition inherits the muted types of its queue."""
    muted = [kind for name in view.names(key) for kind in view.metadata(name).get(MUTED_KEY, "").split()]
    return [kind for kind in TEMPLATES if kind in muted] if muted else []
