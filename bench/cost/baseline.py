"""Stores counts, and compares new counts with them."""

import json
import platform
import sys
from collections import Counter
from pathlib import Path
from typing import Final

#: The counts per message by load, role and function. Instructions are not attributed, and have the one key "total".
Results = dict[str, dict[str, dict[str, float]]]

INSTRUCTIONS: Final = Path(__file__).resolve().with_name("baseline.json")
#: Not checked in, because nearly every change alters the counts of some function.
BYTECODES: Final = Path("build/cost-functions.json")
GROWTH_MAX: Final = 0.05
FUNCTIONS_SHOWN: Final = 20
PYTHON_BUILD: Final = f"{platform.python_version()} {platform.python_compiler()} {platform.machine()}"


def read(path: Path) -> Results:
    """Return the saved counts, or no counts if the file is missing or comes from another build of Python."""
    if not path.exists():
        return {}
    saved = json.loads(path.read_text())
    if saved["python"] != PYTHON_BUILD:
        advice = "to compare, first run `make cost SAVE=1` on the code before your change"
        print(f"{path} was counted with Python {saved['python']}, not {PYTHON_BUILD}: {advice}", file=sys.stderr)
        return {}
    results: Results = saved["loads"]
    return results


def write(path: Path, results: Results) -> None:
    loads = {
        name: {role: {key: round(count, 1) for key, count in counts.items()} for role, counts in roles.items()}
        for name, roles in results.items()
    }
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps({"python": PYTHON_BUILD, "loads": loads}, indent=1) + "\n")


def growth(counts: dict[str, float], before: dict[str, float]) -> float:
    return sum(counts.values()) / sum(before.values()) - 1 if before else 0.0


def grown_loads(results: Results, before: Results) -> list[str]:
    return [
        name
        for name, roles in results.items()
        if any(growth(counts, before.get(name, {}).get(role, {})) > GROWTH_MAX for role, counts in roles.items())
    ]


def table(results: Results, before: Results, *, by_function: bool) -> str:
    """Return a line for each load. `by_function` adds the functions that changed most, or else the costliest."""
    lines = []
    for name, roles in results.items():
        line = f"{name:42}"
        details = []
        for role, counts in roles.items():
            old = before.get(name, {}).get(role, {})
            line += f"{role} {sum(counts.values()):>11,.0f}  " + (f"({growth(counts, old):+6.1%})  " if old else "")
            changes = Counter(counts)
            changes.subtract(Counter(old))
            largest = sorted(changes.items(), key=lambda change: -abs(change[1]))[:FUNCTIONS_SHOWN]
            details += [f"    {role:9}{change:+10.1f}  {function}" for function, change in largest]
        lines += [line.rstrip(), *(details if by_function else [])]
    return "\n".join(lines)
