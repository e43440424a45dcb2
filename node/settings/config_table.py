"""Describes each node setting as a table row, for docs/reference/configuration.md and `raftq node --help`."""

import re
from typing import Any, NamedTuple

import msgspec

from raftq.node.settings.config import ByteCount
from raftq.node.settings.config_sources import FIELDS, choices, describe_type, flag, schema_text, variable


class Row(NamedTuple):
    name: str
    kind: str
    choices: list[str]
    #: The default value as text. Empty if the setting is required, or if its default is empty.
    default: str
    required: bool
    help: str


def rows() -> list[Row]:
    return [_row(name) for name in FIELDS]


def markdown() -> str:
    """Return the Markdown table of settings for docs/reference/configuration.md."""
    lines = ["| key, variable and flag | type | default | meaning |", "|---|---|---|---|"]
    for row in rows():
        default = f"`{row.default}`" if row.default else ""
        if row.required:
            default = "required"
        names = "<br>".join(f"`{name}`" for name in (row.name, variable(row.name), flag(row.name)))
        kind = re.sub(r", or a (duration|size) such as \w+", "", row.kind)  # the page explains the units once
        cells = (names, kind, default, row.help)
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def _row(name: str) -> Row:
    field = FIELDS[name]
    return Row(
        name,
        describe_type(name),
        choices(name),
        _format_default(field.default),
        field.required,
        schema_text(name, "description"),
    )


def _format_default(default: Any) -> str:
    if default is msgspec.NODEFAULT:
        return ""
    if isinstance(default, bool):
        return str(default).lower()
    if isinstance(default, ByteCount):
        return f"{default >> 20}MiB" if default >= 1 << 20 else f"{default >> 10}KiB"
    return f"{default:g}" if isinstance(default, float) else str(default)
