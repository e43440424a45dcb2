"""Builds the commands that raftq prints for copying, so that they act on the user's namespace and cluster.

`suggest` builds a command. `complete_commands` passes each command in a piece of advice, such as a node's, through it.
"""

import re
import shlex
from collections.abc import Sequence
from pathlib import Path

import click
from click.core import ParameterSource

from raftq.common import units
from raftq.node.local import local_credentials
from raftq.node.local.cluster_file import ClusterFile

#: A word as `shlex.quote` writes it, which is users' text, or the first words of a command.
_QUOTED_OR_COMMAND = re.compile(
    r"""(?<=[\s`])(?P<quoted>'[^']*'(?:"'"'[^']*')*)|(?<![\w/-])raftq (?P<words>[a-z]+(?: [a-z][a-z-]*(?![\w-]))?)"""
)
#: The end of a command in a text: a backtick, the end of a sentence or line, or the next command.
_COMMAND_END = re.compile(r"`|[.,:] |\n|raftq ")
_TOKEN = re.compile(r"rq_[0-9a-f]{12}_")


def suggest(command: str, *arguments: object, **options: object) -> str:
    """Return a shell command such as `raftq queues set --namespace shop mails --archive on`.

    `command` is the path of the subcommand. An option whose value is True is a flag. The user's options come first, so
    that they also apply if the user copies only the start of the command, or appends to it.
    """
    positional = [str(argument) for argument in arguments]
    named: list[str] = []
    for name, value in options.items():
        named += [f"--{name.replace('_', '-')}", *([] if value is True else [str(value)])]
    has_dash = any(argument.startswith("-") for argument in positional)
    words = [*named, "--", *positional] if has_dash else [*positional, *named]
    return " ".join([_start(command, named), *map(_quote, words)])


def complete_commands(advice: str) -> str:
    """Add the user's namespace and cluster to each `raftq` command in the text. Quoted words keep their meaning."""

    def complete(found: re.Match[str]) -> str:
        if quoted := found["quoted"]:
            return quoted if quoted.isprintable() else _quote(shlex.split(quoted)[0])
        return _start(found["words"], _COMMAND_END.split(advice[found.end() :], maxsplit=1)[0].split())

    return _QUOTED_OR_COMMAND.sub(complete, advice)


def _start(command: str, later_words: Sequence[str]) -> str:
    """Return `raftq`, the subcommand, and those of the user's options that the subcommand takes and does not have yet.

    If the last word of `command` is no subcommand, it follows the options.
    """
    words = command.split()
    context = click.get_current_context(silent=True)
    options = {} if context is None or "--data" in later_words else _user_options(context)
    if context is None or not options:
        return f"raftq {command}"
    length, accepted = _accepted_options(context.find_root(), words)
    added = [
        word
        for flag, value in options.items()
        if flag in accepted and flag not in later_words
        for word in (flag, _quote(value))
    ]
    return " ".join(["raftq", *words[:length], *added, *words[length:]])


def _accepted_options(root: click.Context, words: Sequence[str]) -> tuple[int, set[str]]:
    """Return how many of the words name a subcommand, and the connection options of that subcommand."""
    command = root.command
    length = 0
    try:
        for word in words:
            if not isinstance(command, click.Group) or (member := command.get_command(root, word)) is None:
                break
            command = member
            length += 1
    except ModuleNotFoundError:  # a command for a node's machine, and only the client is installed here
        return 0, set()
    # Connection options are not exposed. The --namespace of `raftq tokens create` is, and has another meaning.
    return length, {flag for option in command.params if not option.expose_value for flag in option.opts}


def _user_options(context: click.Context) -> dict[str, str]:
    """Return the options of the running command that select its namespace, cluster and credentials, without secrets.

    A URL or CA from the environment is left out, since the next command in that shell inherits it.
    """
    stored = context.meta
    options = {}
    if namespace := stored.get("raftq.namespace"):
        options["--namespace"] = namespace
    if (data := stored.get("raftq.data")) is not None and (local := ClusterFile(data).read()) is not None:
        options["--url"] = ",".join(node.api_url for node in local.nodes)
        if local.secure:
            options["--ca"] = str(local_credentials.ca_file_path(data))
    for name in ("url", "ca"):
        if context.get_parameter_source(name) is ParameterSource.COMMANDLINE and stored.get(f"raftq.{name}"):
            options[f"--{name}"] = str(stored[f"raftq.{name}"])
    if "--url" in options:
        options["--url"] = ",".join(map(_without_secrets, options["--url"].split(",")))
    if (file := stored.get("raftq.token_file")) is not None:
        options["--token-file"] = str(file) if _is_reusable(file) else "FILE"
    return options


def _without_secrets(url: str) -> str:
    """Remove the user, the password, the query and the fragment."""
    return re.sub(r"(^|(?<=//))[^/]*@|[?#].*", "", units.strip_quotes(url))


def _is_reusable(token_file: Path) -> bool:
    """Return False for a pipe such as `<(command)`, and for a token that was given instead of a file's name."""
    name = str(token_file)
    return token_file.is_file() and not name.startswith(("/dev/stdin", "/dev/fd/")) and not _TOKEN.search(name)


def _quote(word: str) -> str:
    """Quote a word for the shell. Output has no control characters, so these need `$'...'` of bash and zsh."""
    if word.isprintable():
        return shlex.quote(word)
    escaped = "".join(
        character
        if character.isprintable() and character not in "\\'"
        else "".join(f"\\x{byte:02x}" for byte in character.encode(errors="surrogateescape"))
        for character in word
    )
    return f"$'{escaped}'"
