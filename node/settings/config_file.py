"""Reads a node's settings from a TOML file, and updates that file after a recovery.

Error messages name the faulty line and say how to fix it.
"""

import difflib
import re
import sys
import tomllib
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from raftq.common import text_files
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.settings import addresses

#: If a key under [members] is at least this similar to a setting's name (difflib's ratio, 0 to 1), it is treated as a
#: misplaced setting.
_SIMILARITY_MIN = 0.85
#: Matches a comment, a string in one of TOML's four forms, or a no-break space outside of these.
_TEXT_OR_NO_BREAK_SPACE = re.compile(
    r'#[^\n]*|"{3}(?:\\.|[^\\])*?"{3,5}|"(?:\\.|[^"\\\n])*"'
    r"|'{3}.*?'{3,5}|'[^'\n]*'|\xa0",
    re.DOTALL,
)


def read_toml_text(file: Path) -> str:
    """Return the text of a TOML file as tomllib needs it. Raises OSError and ValueError.

    The file may have any line ends, and no-break spaces from a web page. Strings keep their no-break spaces.
    """
    text = text_files.read(file).replace("\r\n", "\n").replace("\r", "\n")
    # The final newline makes tomllib report a line number for an error at the very end.
    return _TEXT_OR_NO_BREAK_SPACE.sub(lambda found: " " if found[0] == "\xa0" else found[0], text) + "\n"


def read(file: Path, names: Collection[str]) -> dict[str, Any]:
    """Return the settings in `file`. Only the keys in `names` are allowed. Raises Fatal(CONFIG)."""
    try:
        text = read_toml_text(file).replace("\xa0", " ")  # unlike a message body, no setting needs a no-break space
        values = tomllib.loads(text, parse_float=str)  # floats stay text: the `units` module parses them
    except OSError as error:
        raise Fatal(Exit.CONFIG, f"cannot read the configuration {file}: {error.strerror}") from error
    except tomllib.TOMLDecodeError as error:
        raise Fatal(
            Exit.CONFIG, f"the configuration {file} is not TOML: {explain_toml_error(text, str(error))}"
        ) from error
    except ValueError as error:
        raise Fatal(Exit.CONFIG, f"the configuration {file} is not TOML: {error}") from error
    for name, value in values.items():
        if name not in names:
            raise Fatal(Exit.CONFIG, f"{file}: {_explain_unknown(name, value, names)}")
    if isinstance(members := values.get("members"), dict):
        for name, value in members.items():
            if (setting := _misplaced_setting(name, value, names)) is not None:
                line = f"{name} stands below [members], where each line is a node: move {setting} above [members]"
                raise Fatal(Exit.CONFIG, f"{file}: {line}")
    return values


def with_single_member(text: str, cluster_id: str, node_id: str, peer_address: str) -> str:
    """Return the settings file `text`, changed for a node that is now the only member of the cluster `cluster_id`.

    All other settings and their comments are kept.
    """
    return with_cluster(text, cluster_id, peer_address, {node_id: peer_address}, join=False)


def with_cluster(text: str, cluster_id: str, peer_address: str, members: Mapping[str, str], *, join: bool) -> str:
    """Return the settings file `text`, which is from `read_toml_text`, changed for another cluster."""
    import tomlkit  # a node does not need it

    settings = tomlkit.parse(text)
    settings.pop("members", None)  # a table must follow all other settings, and the old members may not be one
    settings.pop("join", None)

    settings["cluster_id"] = cluster_id
    settings["peer_address"] = peer_address
    if join:
        settings["join"] = True
    settings["members"] = dict(members)
    return tomlkit.dumps(settings)


def closest_name(name: str, names: Collection[str], similarity_min: float = 0.6) -> str | None:
    """Return the entry of `names` that a misspelt `name` probably means, or None. Case and hyphens are ignored."""
    plain = name.lower().replace("-", "_").removeprefix("raftq_")
    return next(iter(difflib.get_close_matches(plain, names, n=1, cutoff=similarity_min)), None)


def _explain_unknown(name: str, value: Any, names: Collection[str]) -> str:
    if isinstance(value, dict):
        return f"there is no table [{name}]: put its settings at the top of the file, above [members]"
    close = closest_name(name, names)
    return f"there is no setting {name!r}" + (
        f"; did you mean {close}?" if close else "; docs/reference/configuration.md lists them"
    )


def _misplaced_setting(name: str, value: Any, names: Collection[str]) -> str | None:
    """Return the setting that a key under [members] probably means, or None.

    A node may be named like a setting, such as `data`, if its value is an address.
    """
    close = closest_name(name, names, _SIMILARITY_MIN)
    has_address = isinstance(value, str) and re.match(addresses.PATTERN, value)
    return None if close is None or (has_address and "_" not in close) else close


def explain_toml_error(text: str, message: str) -> str:
    """Extend tomllib's error `message` with the faulty line, and with the fix for common mistakes."""
    position = re.search(r"\(at line (\d+), column \d+\)", message)
    if position is None:
        return message
    lines = text.removesuffix("\n").splitlines()
    number = min(int(position[1]), len(lines))  # an error at the end of the text may be reported one line past the end
    line = lines[number - 1].strip()
    if "overwrite" in message or "twice" in message:
        return f"line {number}, {line!r}, repeats a line above: delete one of them"
    return f"line {number} is {line!r}: {_syntax_hint(line, message) or message}"


def _syntax_hint(line: str, message: str) -> str | None:
    """Return the fix for a line with a syntax error, if the mistake is a common one."""
    if line.startswith(("<<<<<<<", "=======", ">>>>>>>")):
        return "resolve the merge conflict"
    if re.match(r"[\w-]+:(\s|$)", line):
        return "write key = value, since the file is TOML and not YAML"
    name, _, value = (part.strip() for part in re.sub(r'\s+#[^"]*$', "", line).partition("="))
    is_toml_1_0 = sys.version_info < (3, 15)
    if is_toml_1_0 and value.startswith("{") and value.count("{") > value.count("}"):
        return "on Python 3.14, a table in braces must end on the same line. Give a long table a [header] of its own"
    if not value or value.startswith(("{", "[", '"', "'")):
        return None
    if value.lower() in ("true", "false"):
        return f"use lower case, as {name} = {value.lower()}"
    if value.lower() in ("null", "none", "nil"):
        return "TOML has no null: give a value, or delete the line"
    if message.startswith("Invalid value") or re.fullmatch(r"\d+(\.\d+)? ?[A-Za-z]\w*", value):
        return f'put text into quotes, as {name} = "' + value.strip('“”"') + '"'
    return None
