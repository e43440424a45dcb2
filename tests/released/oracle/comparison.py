"""Finds the differences between two sides, and holds them against the list of intended differences."""

import hashlib
import json
import tomllib
from pathlib import Path

INTENDED = Path(__file__).with_name("intended.toml")
ASPECTS = ("arrived", "runs", "raised", "warnings")
#: A digest replaces the rest of a longer line.
LINE_LENGTH_MAX = 200


def read_intended(path=INTENDED):
    """Return each listed program -> the lines that pin its new observation."""
    intended = {}
    for entry in tomllib.loads(path.read_text(encoding="utf-8")).get("difference", []):
        reason = entry.pop("reason", "")
        assert reason, f"an entry needs a reason: {entry}"
        assert entry, f"an entry needs a program: {reason}"

        for program, lines in entry.items():
            assert program not in intended, f"{program} is listed twice"
            assert isinstance(lines, list), f"{program} needs a list of the lines that the comparison prints"
            assert lines, f"{program} pins nothing"
            intended[program] = lines
    return intended


def empty_list(path=INTENDED):
    """Remove all entries, and keep the explanation above them."""
    explanation, _, _ = path.read_text(encoding="utf-8").partition("\n[[difference]]")
    path.write_text(explanation, encoding="utf-8")


def complaints(old, new, intended, *, is_whole):
    """Return a text for each program whose differences are not exactly the listed ones.

    `old` and `new` map each program to its observation. Unless `is_whole`, some programs have not run.
    """
    assert old.keys() == new.keys()
    texts = []
    for program in old:
        listed = intended.get(program, [])
        found = _changes(old[program], new[program])
        if set(found) != set(listed):
            texts.append(_describe(program, old[program], new[program], listed))

    if is_whole:
        texts += [f"# {program} is listed, but does not exist" for program in intended if program not in old]
    return texts


def _changes(before, after):
    """Return a line with the value in `after` for each label whose value differs."""
    return [
        _line(aspect, label, after[aspect].get(label))
        for aspect in ASPECTS
        for label in sorted(before[aspect].keys() | after[aspect].keys())
        if before[aspect].get(label) != after[aspect].get(label)
    ]


def _line(aspect, label, value):
    if value is None:
        shown = "nothing"
    elif isinstance(value, list):
        shown = " | ".join(value)
    else:
        shown = value

    line = f"{aspect}, {label}: {shown}"
    if len(line) <= LINE_LENGTH_MAX:
        return line
    return f"{line[:LINE_LENGTH_MAX]}... sha256:{hashlib.sha256(line.encode()).hexdigest()[:12]}"


def _describe(program, old, new, listed):
    """Return the program's lines for the list, below comments that help to judge them."""
    found = _changes(old, new)
    comments = [f"{program} differs" if found else f"{program} is listed, but does not differ"]
    comments += [f"  before: {line}" for line in _changes(new, old)]
    comments += [f"  listed, but not observed: {line}" for line in listed if line not in found]
    comments += [f"  only old: {text}" for text in dict.fromkeys(old["texts"]) if text not in new["texts"]][:3]
    comments += [f"  only new: {text}" for text in dict.fromkeys(new["texts"]) if text not in old["texts"]][:3]

    lines = ["# " + " ".join(comment[:300].splitlines()) for comment in comments]
    if found:
        lines += [f'"{program}" = [', *(f"  {json.dumps(line, ensure_ascii=False)}," for line in found), "]"]
    return "\n".join(lines)
