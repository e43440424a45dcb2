"""What the state machine writes and replies: `python -m tests.released.machine_rules` prints a line for each item.

`machine_rules.txt` has the lines of the newest release. A later release only adds lines.
"""

import pkgutil
from collections.abc import Iterator
from importlib import import_module
from typing import Any, get_args

import msgspec

from raftq import queues
from raftq.queues import commands, keys, versions
from raftq.queues.command_base import Reply
from raftq.queues.features import tokens
from raftq.queues.features.queue_options import OPTIONS
from raftq.queues.message_format import Extension

#: Importing them also registers the options and tables of every feature.
_MODULES = [import_module(found.name) for found in pkgutil.walk_packages(queues.__path__, "raftq.queues.")]
RULES = {
    name: value for name, value in vars(versions).items() if type(value) is int and not name.startswith("VERSION_")
}


def _structs() -> Iterator[Any]:
    for module in _MODULES:
        kinds = [
            kind for kind in vars(module).values() if isinstance(kind, type) and kind.__module__ == module.__name__
        ]
        yield from (kind for kind in kinds if issubclass(kind, msgspec.Struct))


def _shape(kind: Any) -> str:
    """Structs are encoded as arrays, so the names of their fields may change."""
    tag = kind.__struct_config__.tag
    return f"{kind.__name__ if tag is None else tag} with {len(kind.__struct_fields__)} fields"


def with_versions() -> dict[str, int]:
    """Return a line for everything that names its first machine version, and that version."""
    found = {f"rule {name}": version for name, version in RULES.items()}
    found |= {f"queue option {name}": option.since for name, option in OPTIONS.items()}
    for scope in get_args(tokens.Scope):
        found[f"scope {scope}"] = tokens.required_version([tokens.Grant(scope, "*")])
    for label, base in (("command", commands.QueueCommand), ("message option", commands.MessageOption)):
        kinds = [kind for kind in _structs() if issubclass(kind, base) and kind is not base]
        found |= {f"{label} {_shape(kind)}": kind.since for kind in kinds}
    return {f"{item} since {version}": version for item, version in found.items()}


def lines() -> list[str]:
    found = {
        *with_versions(),
        *(f"table {prefix.hex()} cleanup {t.cleanup_order}" for prefix, t in keys._TABLES.items()),
    }
    for kind in {*_structs(), *get_args(commands.Control)} - {Extension}:  # `Extension` gets the new message fields
        if kind.__struct_config__.array_like and not issubclass(kind, commands.QueueCommand | commands.MessageOption):
            found.add(f"{'reply' if issubclass(kind, Reply) else 'record'} {_shape(kind)}")
    return sorted(found)


if __name__ == "__main__":
    print("\n".join(lines()))
