"""Carries what arrives and runs in several processes to the producer, through a file in their common folder."""

import json
from pathlib import Path

from tests.released.oracle.observation import Observation

_JOURNAL = Path("journal.jsonl")


class JournalWriter(Observation):
    """Errors stay in their process, so only those of the producer are compared."""

    def __init__(self, subject):
        super().__init__()
        self._subject = subject

    def arrived_as_text(self, label, text):
        self._append(label, text)

    def ran(self, label):
        self._append(label, None)

    def on_replay(self, label, text):
        if text is None:
            super().ran(label)
        else:
            super().arrived_as_text(label, text)

    def _append(self, label, text):
        with _JOURNAL.open("ab", buffering=0) as file:  # one write, so that the lines of two processes do not mix
            file.write(json.dumps([self._subject, label, text]).encode() + b"\n")


def replay(writers):
    """Put the lines of all processes into the observations of this one. `writers` maps each subject to its writer."""
    for line in _JOURNAL.read_bytes().splitlines():
        subject, label, text = json.loads(line)
        writers[subject].on_replay(label, text)
