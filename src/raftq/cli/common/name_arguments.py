"""Click arguments and options for the names of queues, topics, schedules and batches, with shell completion of existing
names.

The shell blocks on the completion at every press of Tab. So completion uses stale reads, which any node can serve, and
treats errors as an empty result.
"""

import re
from collections.abc import Callable
from typing import Any
from urllib.parse import urlencode

import click
import msgspec

from raftq.cli.common.connection import resolve_credentials, resolve_urls
from raftq.node.exit_codes import Fatal
from raftq.node.local import http_probe

MESSAGE_ID = re.compile(r"[0-9]+-[0-9]-[0-9]+")

NAMES_MAX = 100
#: Timeout of a completion request to one node, and the maximum number of nodes to try.
_TIMEOUT_SECONDS = 0.5
_NODES_MAX = 3

Argument = Callable[[Callable[..., Any]], Callable[..., Any]]


def queue_argument(name: str = "queue", **options: Any) -> Argument:
    return click.argument(name, shell_complete=_completer("queues"), **options)


def topic_argument(name: str = "topic") -> Argument:
    return click.argument(name, shell_complete=_completer("topics"))


def schedule_argument(name: str = "schedule") -> Argument:
    return click.argument(name, shell_complete=_completer("schedules"))


def batch_argument(name: str = "batch") -> Argument:
    return click.argument(name, shell_complete=_completer("batches"))


def queue_option(*flags: str, **options: Any) -> Argument:
    return click.option(*flags, shell_complete=_completer("queues"), metavar="QUEUE", **options)


def topic_option(*flags: str, **options: Any) -> Argument:
    return click.option(*flags, shell_complete=_completer("topics"), metavar="TOPIC", **options)


def _completer(kind: str) -> Callable[[click.Context, click.Parameter, str], list[str]]:
    def complete(context: click.Context, _parameter: click.Parameter, prefix: str) -> list[str]:
        with context.scope(cleanup=False):
            try:
                return _fetch_names(kind, prefix, context.meta.get("raftq.namespace"))
            except Fatal, ValueError:  # an invalid token or file: the command reports it when it runs
                return []

    return complete


def _fetch_names(kind: str, prefix: str, namespace: str | None) -> list[str]:
    query = urlencode({"prefix": prefix, "limit": NAMES_MAX, "consistency": "stale"})
    headers = {} if namespace is None else {"Raftq-Namespace": namespace}
    credentials = resolve_credentials()
    for node in resolve_urls(secure=any(credentials))[:_NODES_MAX]:
        try:
            response = http_probe.request(
                "GET", f"{node}/v1/{kind}?{query}", seconds=_TIMEOUT_SECONDS, credentials=credentials, headers=headers
            )
            return [item["name"] for item in response.json()[kind]] if response.status == 200 else []
        except OSError, msgspec.DecodeError:
            continue
    return []
