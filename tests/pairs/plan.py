"""Chooses scenarios that together contain every combination of rows, with a greedy search from a seed."""

import random
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from functools import cache
from itertools import chain, combinations, product

from tests.pairs.exclusions import DOCUMENTED_LOSSES, INEXPRESSIBLE, UNSUPPORTED
from tests.pairs.tables import PLAIN, TABLES

#: A table and the name of one of its rows.
Row = tuple[str, str]
Combination = frozenset[Row]
#: These rows take the most CPU time, so they are chosen only for combinations that no scenario has yet.
EXPENSIVE = {("handler", "process"), ("body", "largest")}


def matching(*rules: str) -> Iterator[Combination]:
    """Yield the combinations of rules such as `send=topic|schedule, codec=*`."""
    for rule in rules:
        choices = []
        for part in rule.split(","):
            table, _, names = part.strip().partition("=")
            rows = list(TABLES.get(table, ()))
            chosen = rows[1:] if names == "*" else names.split("|")
            if not rows or not set(chosen) <= set(rows):
                raise ValueError(f"no such table or row: {part.strip()}")
            choices.append([(table, row) for row in chosen])
        yield from map(frozenset, product(*choices))


@cache
def unsupported() -> list[Combination]:
    return list(matching(*chain.from_iterable(UNSUPPORTED.values())))


def refusals() -> list[dict[str, str]]:
    """Return the plainest scenario of each unsupported combination."""
    return [PLAIN | dict(each) for each in unsupported()]


def is_unsupported(rows: dict[str, str]) -> bool:
    return any(each <= rows.items() for each in unsupported())


@cache
def _exclusions_by_row() -> dict[Row, list[Combination]]:
    found = defaultdict(list)
    for combination in *unsupported(), *matching(*INEXPRESSIBLE, *DOCUMENTED_LOSSES):
        for row in combination:
            found[row].append(combination)
    return found


def is_excluded(rows: Iterable[Row]) -> bool:
    chosen = set(rows)
    return any(each <= chosen for row in chosen for each in _exclusions_by_row()[row])


def wanted(size: int) -> list[Combination]:
    """Return all combinations of `size` rows that are not excluded."""
    every = (
        frozenset(zip(tables, names, strict=True))
        for tables in combinations(TABLES, size)
        for names in product(*(TABLES[table] for table in tables))
    )
    return [each for each in every if not is_excluded(each)]


def cover(size: int, seed: int) -> tuple[list[dict[str, str]], list[Combination]]:
    """Return scenarios for all wanted combinations, and the combinations with which every scenario is excluded."""
    generator, scenarios, unreachable = random.Random(seed), [], []
    order = wanted(size)
    generator.shuffle(order)
    # Combinations of the largest tables need the most scenarios, so the others fit in beside them.
    order.sort(key=lambda each: -sum(len(TABLES[table]) for table, _ in each))
    missing = set(order)
    for start in order:
        if start not in missing:
            continue
        tables = [table for table in TABLES if table not in dict(start)]
        generator.shuffle(tables)
        tables.sort(key=lambda table: table not in ("send", "handler"))  # most exclusions name one of these
        is_possible = all(_allowed_rows(table, start) for table in tables)  # the search would notice this very late
        rows = _complete(sorted(start), tables, missing, size, generator) if is_possible else None
        if rows is None:
            unreachable.append(start)
            missing.remove(start)
        else:
            scenarios.append(dict(rows))
            missing -= set(map(frozenset, combinations(rows, size)))
    return scenarios, unreachable


def _allowed_rows(table: str, chosen: Combination) -> list[Row]:
    rows = [(table, name) for name in TABLES[table]]
    return [row for row in rows if not any(each - {row} <= chosen for each in _exclusions_by_row()[row])]


def _complete(
    rows: list[Row], tables: list[str], missing: set[Combination], size: int, generator: random.Random
) -> list[Row] | None:
    """Add a row of each table, preferring the rows that add the most missing combinations. None: a dead end."""
    if not tables:
        return rows
    candidates = _allowed_rows(tables[0], frozenset(rows))
    generator.shuffle(candidates)
    gains = Counter(
        row for others in combinations(rows, size - 1) for row in candidates if frozenset((*others, row)) in missing
    )
    for row in sorted(candidates, key=lambda row: (-gains[row], row in EXPENSIVE)):
        if completed := _complete([*rows, row], tables[1:], missing, size, generator):
            return completed
    return None


def describe(rows: dict[str, str]) -> str:
    """Return the rows that are not the plainest, as a rule."""
    return ", ".join(f"{table}={rows[table]}" for table in TABLES if rows[table] != PLAIN[table]) or "send=enqueue"
