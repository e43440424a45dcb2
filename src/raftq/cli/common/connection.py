"""Connects CLI commands to the cluster: the common options, credentials, JSON output, and the mapping of client errors
to a one-line message and an exit code.
"""

import asyncio
import contextlib
import logging
import os
import sys
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from raftq.cli.common.foreign_refusals import ForeignRefusal, for_commands
from raftq.cli.common.local_node_check import require_local_node
from raftq.cli.common.option_types import FILE
from raftq.cli.common.output import echo, echo_exact
from raftq.cli.common.similar_queue import with_similar_queue
from raftq.cli.common.suggested_commands import complete_commands
from raftq.client.encoding.body_encoding import encode_json
from raftq.client.errors import (
    Busy,
    FileRefused,
    OutcomeUnknown,
    Refused,
    Unauthorized,
    Unavailable,
    reword,
)
from raftq.client.validation import checked_token
from raftq.common import terminals, text_files, units
from raftq.common.urls import DEFAULT_URL, node_urls
from raftq.node.credentials import secret_file
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.local import local_credentials
from raftq.node.local.cluster_file import ClusterFile, LocalClusterState
from raftq.node.local.http_probe import Credentials

if TYPE_CHECKING:  # shell completion does not need the client, and importing aiohttp would make it slow
    from raftq.client.client import AsyncClient


LOCAL_CLUSTER = Path("data")

#: Environment variable with the token. There is no --token flag, since every local user can read a command line.
TOKEN_VARIABLE = "RAFTQ_TOKEN"  # noqa: S105 - a name, not a token


def connection_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add --url, --json, --token-file and --ca.

    Their values go into click's context, where `call_cluster` and `print_result` read them.
    """
    url = click.option(
        "--url",
        envvar="RAFTQ_URL",
        show_envvar=True,
        callback=_store_option,
        expose_value=False,
        help="URLs of one or more nodes, separated by commas.  "
        f"[default: the nodes in ./data/cluster.json, or {DEFAULT_URL}]",
    )
    token = click.option(
        "--token-file",
        type=FILE,
        callback=_store_token_file,
        expose_value=False,
        help=f"File that contains the token.  [default: the token in {TOKEN_VARIABLE}]",
    )
    ca = click.option(
        "--ca",
        type=FILE,
        envvar="RAFTQ_CA",
        show_envvar=True,
        callback=store_cleaned_option,
        expose_value=False,
        help="File with the CA certificates of the nodes, in PEM.  [default: the CA in ./data, or the system's CAs]",
    )
    return url(json_option(token(ca(command))))


def json_option(command: Callable[..., Any]) -> Callable[..., Any]:
    option = click.option(
        "--json", "as_json", is_flag=True, callback=_store_option, expose_value=False, help="Print JSON."
    )
    return option(command)


def namespace_option(command: Callable[..., Any]) -> Callable[..., Any]:
    return click.option(
        "--namespace",
        envvar="RAFTQ_NAMESPACE",
        show_envvar=True,
        callback=store_cleaned_option,
        expose_value=False,
        help="Namespace of the queues, topics and schedules.  [default: the token's namespace, or `default`]",
    )(command)


def queue_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the connection options and --namespace."""
    return namespace_option(connection_options(command))


def _store_option(context: click.Context, parameter: click.Parameter, value: Any) -> None:
    context.meta[f"raftq.{parameter.name}"] = value


def store_cleaned_option(
    context: click.Context, parameter: click.Parameter, value: str | Path | None
) -> str | Path | None:
    """Option callback: clean up the value with `units.bare`, and store it in click's context for `resolve_credentials`
    and `call_cluster`.
    """
    if isinstance(value, str):
        value = units.strip_quotes(value)
    elif value is not None and not value.exists():
        value = Path(units.strip_quotes(str(value)))
    if value is not None:
        try:
            units.check_one_line("it", str(value))
        except ValueError as error:
            raise click.BadParameter(str(error)) from None
        context.meta[f"raftq.{parameter.name}"] = value
    return value


def _store_token_file(context: click.Context, parameter: click.Parameter, value: Path | None) -> None:
    """Store --token-file, and warn if every user can read the file.

    A node refuses such files, but the CLI only warns, because existing scripts may use one.
    """
    file = store_cleaned_option(context, parameter, value)
    if not isinstance(file, Path) or not file.exists() or context.resilient_parsing:
        return
    if (line := secret_file.permission_problem(file, file.stat())) is not None:
        echo(f"raftq: {line}", err=True)


def resolve_credentials(url: str | None = None) -> Credentials:
    """Return the token and the CA file: from the flags, else from the environment, else from the local cluster in
    ./data. Raises Fatal.

    `url` defaults to --url. If there is a URL, the cluster in ./data is used only if the URL names one of its nodes.
    """
    options = click.get_current_context().meta
    url = url or options.get("raftq.url")
    ca = options.get("raftq.ca")
    data = options.get("raftq.data")
    if ca is None:
        folder = data or LOCAL_CLUSTER
        state = _read_local_cluster(folder) if data or not url else _local_cluster_with_url(url)
        ca = local_credentials.ca_file_path(folder) if state is not None and state.secure else None
    return Credentials(_read_token(options.get("raftq.token_file")), ca)


def _read_local_cluster(folder: Path) -> LocalClusterState | None:
    """Return the state of the cluster that `raftq up` created in `folder`, or None. Raises Fatal."""
    if folder.is_file():
        return None
    try:
        return ClusterFile(folder).read()
    except Fatal as error:
        hint = "if raftq up did not write this file, set RAFTQ_URL or add --url"
        raise Fatal(error.code, f"{error}: {hint}") from error


def _local_cluster_with_url(url: str) -> LocalClusterState | None:
    """Return the local cluster in ./data if `url` is the HTTPS URL of one of its nodes, otherwise None."""
    if "https://" not in url:
        return None
    try:
        state = ClusterFile(LOCAL_CLUSTER).read()
        requested_urls = set(node_urls(url))
    except Fatal, ValueError:  # `call_cluster` reports an invalid URL later
        return None
    return state if state is not None and requested_urls & {node.api_url for node in state.nodes} else None


def _read_token(file: Path | None) -> str | None:
    from_environment = units.strip_quotes(os.environ.get(TOKEN_VARIABLE, ""))
    if not (from_environment or file):
        return None
    try:
        return checked_token(from_environment if file is None else text_files.read(file))
    except OSError as error:
        if str(file).startswith("rq_"):
            line = f"--token-file takes the name of a file. For the token itself, set {TOKEN_VARIABLE}"
            raise Fatal(Exit.USAGE, line) from None  # `from None`: the original error contains the token
        raise Fatal(Exit.USAGE, f"cannot read the token in {file}: {error.strerror}") from error
    except ValueError as error:
        raise Fatal(Exit.USAGE, f"{file or TOKEN_VARIABLE}: {error}") from error


def resolve_urls(url: str | None = None, *, secure: bool = False) -> list[str]:
    """Return the node URLs: `url` or --url, else the URLs of the local cluster in ./data, else the default URL. Raises
    ValueError for an invalid URL.

    If `secure` is set, a URL without a scheme means https.
    """
    if url := url or click.get_current_context().meta.get("raftq.url"):
        return node_urls(url, secure=secure)
    state = _read_local_cluster(LOCAL_CLUSTER)
    return [node.api_url for node in state.nodes] if state and state.nodes else [DEFAULT_URL]


#: (pattern, replacement) pairs that rewrite the HTTP requests suggested in a node's error messages to the equivalent
#: CLI commands.
_ROUTE_TO_COMMAND = (
    (r"PUT /v1/queues/([\w.-]*\w)", r"raftq queues create \1"),
    (r"PUT /v1/topics/([\w.-]*\w)", r"raftq topics create \1"),
    (r"PUT /v1/schedules/([\w.-]*\w)", r"raftq schedules set \1"),
    (r"PUT /v1/batches/([\w.-]*\w)", r"raftq batches create \1"),
    (r"GET /v1/batches/([\w.-]*\w)\?wait=10", r"raftq batches show \1 --wait 1h"),
)


#: Hint for the user when a node's certificate is signed by an unknown CA.
_CA_HINT = "add --ca FILE or set RAFTQ_CA, with the CA certificate of the nodes"
_NO_URL_HINT = "check that the cluster runs, or add --url"


class ErrorHints(NamedTuple):
    """Advice appended to error messages: `unavailable` if no node accepted the request, `unknown` if the response was
    lost.
    """

    unavailable: str = _NO_URL_HINT
    unknown: str = "check whether it happened before you repeat it"


def call_cluster[T](
    operation: Callable[[AsyncClient], Awaitable[T]],
    timeout_seconds: float = 30.0,
    hints: ErrorHints | None = None,
    attempt_seconds: float = 5.0,
    url: str | None = None,
) -> T:
    """Create a client from the command's options, run `operation` with it, and return the result. Raises Fatal.

    `attempt_seconds` is the timeout for one node, after which the client tries another. `url` defaults to --url.
    """
    from raftq.client.connection.request_retries import Patience
    from raftq.client.json_text_client import JsonTextClient

    token, ca_file = resolve_credentials(url)
    namespace = click.get_current_context().meta.get("raftq.namespace")

    async def run() -> T:
        patience = Patience(timeout_seconds=timeout_seconds, attempt_seconds=attempt_seconds)
        async with JsonTextClient(
            resolve_urls(url, secure=bool(token or ca_file)),
            namespace=namespace,
            patience=patience,
            token=token,
            ca_file=ca_file,
        ) as client:
            client._caller.convert_foreign = for_commands
            if url or click.get_current_context().meta.get("raftq.url"):
                return await with_similar_queue(client, operation)
            async with require_local_node(lambda: _read_local_cluster(LOCAL_CLUSTER)):
                return await with_similar_queue(client, operation)

    with errors_as_fatal(hints or ErrorHints()), _warnings_on_stderr():
        return asyncio.run(run())


class _WarningFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        clear = "\r\x1b[K" if terminals.can_redraw(sys.stderr) else ""  # escape sequence that erases a progress bar
        return f"{clear}raftq: {terminals.escape_lines(super().format(record))}"


@contextlib.contextmanager
def _warnings_on_stderr() -> Iterator[None]:
    """Print the client's log warnings to stderr, for example that it is waiting for the cluster."""
    handler = logging.StreamHandler()
    log = logging.getLogger("raftq.client")
    handler.setFormatter(_WarningFormatter())
    log.addHandler(handler)
    try:
        yield
    finally:
        log.removeHandler(handler)


def _unavailable_hint(hints: ErrorHints) -> str:
    context = click.get_current_context(silent=True)
    has_url = context is not None and context.meta.get("raftq.url")
    if has_url and hints.unavailable == _NO_URL_HINT:
        return "check the URL, and that the cluster runs"
    return hints.unavailable


@contextlib.contextmanager
def errors_as_fatal(hints: ErrorHints) -> Iterator[None]:
    """Turn the client's errors into Fatal, with their exit codes."""
    try:
        yield
    except Busy as error:
        raise Fatal(Exit.UNAVAILABLE, complete_commands(str(error))) from error
    except Unavailable as error:
        message = str(error)
        if "is not trusted" not in message:
            message += f": {_unavailable_hint(hints)}"
        elif "check the CA file" in message:
            message += f": {_CA_HINT}"
        raise Fatal(Exit.UNAVAILABLE, complete_commands(message)) from error
    except OutcomeUnknown as error:
        raise Fatal(Exit.OUTCOME_UNKNOWN, complete_commands(f"{error}: {hints.unknown}")) from error
    except Unauthorized as error:
        context = click.get_current_context(silent=True)
        has_option = context is not None and any("--token-file" in each.opts for each in context.command.params)
        hint = f"set {TOKEN_VARIABLE}" + (", or add --token-file FILE" if has_option else "")
        raise Fatal(Exit.REFUSED, f"{error.detail or error.title} ({hint})") from error
    except Refused as error:
        raise Fatal(Exit.REFUSED, complete_commands(reword(error.detail or error.title, _ROUTE_TO_COMMAND))) from error
    except ForeignRefusal as error:
        raise Fatal(Exit.REFUSED, str(error)) from error
    except FileRefused as error:
        # Before its colon, the text describes what `raftq read` did, and suggests nothing.
        problem, colon, advice = str(error).partition(": ")
        raise Fatal(Exit.FILE_REFUSED, problem + colon + complete_commands(advice)) from error
    except ValueError as error:
        raise Fatal(Exit.USAGE, str(error)) from error


@contextlib.contextmanager
def after_partial_change() -> Iterator[None]:
    """Turn Unavailable into OutcomeUnknown.

    Use it once a command has changed something, so that an error does not claim that the command had no effect.
    """
    try:
        yield
    except Unavailable as error:
        raise OutcomeUnknown(f"the command was partly applied before it failed: {error}") from error


def wants_json() -> bool:
    return bool(click.get_current_context().meta.get("raftq.as_json"))


def print_result(value: Any, line: str) -> None:
    """Print `value` as JSON if --json was given, otherwise print `line`."""
    if not print_if_json(value):
        echo(line)


def print_if_json(value: Any) -> bool:
    """Print `value` as JSON if --json was given. Return whether it was printed."""
    if wants_json():
        print_json(value)
    return wants_json()


def print_json(value: Any) -> None:
    """Print `value` as one line of JSON."""
    echo_exact(encode_json(value))
