"""The diagnostic rule for a namespace whose signal store fills with signals that cannot be forgotten."""

from collections.abc import Iterator
from typing import Final

from raftq.api.diagnosis.cause_types import Finding, make_finding
from raftq.queues.views.view import View

_REPORTED_SHARE: Final = 0.8


def find(view: View) -> Iterator[Finding]:
    for namespace in view.signal_namespaces():
        share = view.signal_usage(namespace).undelivered
        if share >= _REPORTED_SHARE:
            yield make_finding("signal-store", f"{namespace}/", None, namespace=namespace, percent=int(100 * share))
