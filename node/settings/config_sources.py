"""Loads a node's `Config` from three sources: a TOML file, environment variables and flags.

A later source overrides an earlier one. An error message is one line that names the source of the invalid value.
"""

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Literal

import msgspec
from msgspec import inspect

from raftq.common import text_files, units
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.settings import config_file
from raftq.node.settings.config import Config, find_conflict

#: The fields of `Config` by name, in the order of their definition and of the table in the docs.
FIELDS = {field.name: field for field in msgspec.structs.fields(Config)}
FILE_VARIABLE = "RAFTQ_CONFIG"
#: A file of this name next to the settings file is the default of `bootstrap_record_file`. So `raftq setup` protects
#: the nodes that an earlier release has installed without changing their settings.
BOOTSTRAP_RECORD = "bootstrap-record"
#: RAFTQ_* variables that are not node settings: those of client commands, and those that Kubernetes sets for a service
#: named raftq.
_UNRELATED_VARIABLES = re.compile(
    r"RAFTQ_(URL|TOKEN|CA|NAMESPACE|WORKER_NAME|APP_VERSION|([A-Z0-9_]+_)?(SERVICE_(HOST|PORT)|PORT)(_[A-Z0-9_]+)?)"
)
#: An unknown RAFTQ_* variable that is at least this similar to a setting's name (difflib's ratio, 0 to 1) is refused as
#: a typo. Other unknown variables are ignored, since they may belong to other programs.
_SIMILARITY_MIN = 0.85

#: An unparsed setting: (description of its source, setting name, raw value).
_RawSetting = tuple[str, str, Any]


def variable(name: str) -> str:
    return f"RAFTQ_{name.upper()}"


def flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def choices(name: str) -> list[str]:
    """Return the allowed values of a `Literal` setting, or [] for any other setting."""
    info = inspect.type_info(FIELDS[name].type)
    assert isinstance(info, inspect.Metadata)
    return sorted(map(str, info.type.values)) if isinstance(info.type, inspect.LiteralType) else []


def is_switch(name: str) -> bool:
    """Return whether the setting is a boolean, whose flag takes no value."""
    return FIELDS[name].default is False


def schema_text(name: str, key: Literal["title", "description"]) -> str:
    """Return a text from the setting's annotations: its type description ("title") or its help ("description")."""
    info = inspect.type_info(FIELDS[name].type)
    assert isinstance(info, inspect.Metadata)
    return str((info.extra_json_schema or {})[key])


def describe_type(name: str) -> str:
    """Describe the values that the setting accepts, for help and error messages."""
    return ", ".join(choices(name)) or schema_text(name, "title")


def load(flags: Mapping[str, str], environ: Mapping[str, str], file: Path | None = None) -> Config:
    """Merge and validate the settings.

    `flags` maps setting names to the values on the command line. Raises Fatal(CONFIG).
    """
    if file is None and (file_name := _unquote(environ.get(FILE_VARIABLE, ""))):
        file = text_files.expand_path(file_name)
    values: dict[str, Any] = {}
    from_flags = ((flag(name), name, value) for name, value in flags.items())
    for source, name, value in (*_from_file(file), *_from_environment(environ), *from_flags):
        values[name] = parse_setting(name, value, source)
    for name in (name for name, field in FIELDS.items() if field.required and name not in values):
        raise Fatal(
            Exit.CONFIG, f"{name} is not set: give {flag(name)}, {variable(name)}, or {name} in a --config file"
        )
    if file is not None and not values.get("bootstrap_record_file"):
        record = file.parent / BOOTSTRAP_RECORD
        if record.exists(follow_symlinks=False):  # a link into a closed folder must stop the node too
            values["bootstrap_record_file"] = str(record)
    config = Config(**values)
    if conflict := find_conflict(config):
        raise Fatal(Exit.CONFIG, conflict)
    return config


def _from_file(file: Path | None) -> Iterator[_RawSetting]:
    values = {} if file is None else config_file.read(file, FIELDS)
    return ((f"{file}: {name}", name, value) for name, value in values.items())


def _from_environment(environ: Mapping[str, str]) -> Iterator[_RawSetting]:
    """Yield the settings that environment variables define.

    An empty variable counts as unset, because Docker Compose turns unset variables into "". But if the setting may be
    empty, the empty variable overrides the file.
    """
    known = {variable(name): name for name in FIELDS}
    for key, value in environ.items():
        if key in known:
            if (text := _unquote(value)) or FIELDS[known[key]].default == "":
                yield key, known[key], text
        elif (suggestion := _misspelt_setting(key)) is not None:
            raise Fatal(Exit.CONFIG, f"{key} is not a setting: did you mean {variable(suggestion)}?")


def _misspelt_setting(key: str) -> str | None:
    """Return the setting that an unknown environment variable is probably a typo of, or None."""
    is_ours = key.startswith("RAFTQ_") and key != FILE_VARIABLE and not _UNRELATED_VARIABLES.fullmatch(key)
    return config_file.closest_name(key, FIELDS, _SIMILARITY_MIN) if is_ours else None


def _unquote(value: str) -> str:
    """Strip the quotes and the Windows line ending that an env file may leave around a value."""
    text = value.strip()
    return text[1:-1] if text[:1] in ("'", '"') and text[-1] == text[0] else text


def parse_setting(name: str, value: Any, source: str) -> Any:
    """Parse and validate the value of one setting.

    `source` names the value's origin in error messages. Raises Fatal(CONFIG).
    """
    info = inspect.type_info(FIELDS[name].type)
    assert isinstance(info, inspect.Metadata)
    parser = (info.extra or {}).get("read")
    try:
        parsed = value if parser is None else parser(value)
        return msgspec.convert(parsed, FIELDS[name].type, strict=not isinstance(parsed, str))
    except units.Ambiguous as error:
        raise Fatal(Exit.CONFIG, f"{source}: {error}") from error
    except ValueError as error:
        reason = str(error) if str(error).startswith("expected") else f"expected {describe_type(name)}"
        raise Fatal(Exit.CONFIG, f"{source} is {value!r}: {reason}") from error
