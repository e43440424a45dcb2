import re
from typing import Any

from raftq.api.diagnosis.cause_types import TEMPLATES, Finding, make_finding


class Cipher:
    def encode(self, data: bytes) -> bytes:
        return data[::-1]

    decode = encode


FACTS = {"queue": "jobs", "schedule": "nightly", "node": "n2", "worker": "a b", "message": "1-0-1", "group": "x'; y"}


def _finding_of_each_cause(facts: dict[str, str]) -> list[Finding]:
    """Most causes take minutes or a fault to arise, so only their advice is real."""
    findings = []
    for kind, template in TEMPLATES.items():
        names = set(re.findall(r"{(\w+)}", f"{template.text} {template.redacted_text} {template.help}")) - {
            "whole_queue"
        }
        filled: dict[str, Any] = dict.fromkeys(names, "x") | facts
        findings.append(make_finding(kind, "shop/jobs", 1, **filled))
    return findings
