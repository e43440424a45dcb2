"""Finds the differences between two sides, and holds them against the list of intended differences."""

import tomllib
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

INTENDED = Path(__file__).with_name("intended.toml")
ASPECTS = ("arrived", "runs", "raised", "warnings")


@dataclass(frozen=True)
class Intended:
    """One aspect of one pattern of the list."""

    subject: str
    variants: str
    aspect: str

    def covers(self, program, aspect):
        subject, _, variant = program.partition("/")
        return (subject, aspect) == (self.subject, self.aspect) and fnmatchcase(variant, self.variants)


def read_intended(path=INTENDED):
    intended = []
    for entry in tomllib.loads(path.read_text(encoding="utf-8")).get("difference", []):
        assert entry.keys() == {"programs", "aspects", "reason"}, f"give programs, aspects and a reason: {entry}"
        assert all(entry.values()), f"a field is empty: {entry}"
        assert set(entry["aspects"]) <= set(ASPECTS), f"the aspects are {ASPECTS}: {entry}"
        for pattern in entry["programs"]:
            subject, _, variants = pattern.partition("/")
            intended += [Intended(subject, variants, aspect) for aspect in entry["aspects"]]
    return intended


def empty_list(path=INTENDED):
    """Remove all entries, and keep the explanation above them."""
    explanation, _, _ = path.read_text(encoding="utf-8").partition("\n[[difference]]")
    path.write_text(explanation, encoding="utf-8")


def complaints(old, new, intended, *, is_whole):
    """Return a text for each program that differs without an entry, and for each entry without a difference.

    `old` and `new` map each program to its observation. Unless `is_whole`, some subjects have not run.
    """
    assert old.keys() == new.keys()
    texts = []
    unused = list(intended)
    for program in old:
        unlisted = []
        for aspect in ASPECTS:
            if old[program][aspect] == new[program][aspect]:
                continue
            covering = [entry for entry in intended if entry.covers(program, aspect)]
            unused = [entry for entry in unused if entry not in covering]
            if not covering:
                unlisted.append(aspect)
        if unlisted:
            texts.append(_describe(program, unlisted, old[program], new[program]))

    subjects = {program.partition("/")[0] for program in old}
    stale = [entry for entry in unused if is_whole or entry.subject in subjects]
    return texts + [
        f"{entry.subject}/{entry.variants}: {entry.aspect} is listed, but does not differ" for entry in stale
    ]


def _describe(program, aspects, old, new):
    lines = [f"{program}: {', '.join(aspects)}"]
    for aspect in aspects:
        for label in sorted(old[aspect].keys() | new[aspect].keys()):
            before = old[aspect].get(label)
            after = new[aspect].get(label)
            if before != after:
                lines += [f"  - {aspect}, {label}: {before}", f"  + {aspect}, {label}: {after}"]

    lines += [f"    only old: {text}" for text in dict.fromkeys(old["texts"]) if text not in new["texts"]][:3]
    lines += [f"    only new: {text}" for text in dict.fromkeys(new["texts"]) if text not in old["texts"]][:3]
    return "\n".join(line[:300].replace("\n", " ") for line in lines)
