"""The `raftq tokens` commands: create, list and revoke API tokens. A token is printed only once, when it is created."""

import re
from pathlib import Path

import click
import msgspec

from raftq.cli.access.secret_files import replace_secret_file, write_secret_file
from raftq.cli.common.command_group import CommandGroup
from raftq.cli.common.connection import (
    ErrorHints,
    call_cluster,
    connection_options,
    json_option,
    print_if_json,
    print_result,
)
from raftq.cli.common.option_types import FILE, DurationOrTime
from raftq.cli.common.output import echo
from raftq.cli.common.suggested_commands import suggest
from raftq.cli.common.table_output import format_utc, print_table
from raftq.client.models import Grant, Token
from raftq.node.credentials.secret_file import UnusableFile
from raftq.node.exit_codes import Exit, Fatal


class AwsKeys(msgspec.Struct):
    access_key_id: str
    secret_access_key: str


_SCOPES = ("produce", "consume", "read", "cancel", "backup", "admin")
_HINTS = ErrorHints(unknown="if raftq tokens list shows the token, revoke it and create another one")


def _parse_grants(_context: click.Context, _parameter: click.Parameter, values: tuple[str, ...]) -> list[Grant]:
    return [_parse_grant(text) for text in values]


def _parse_grant(text: str) -> Grant:
    scope, _, names = text.partition(":")
    if scope not in _SCOPES or not names:
        raise click.BadParameter(
            f"{text!r} is not a grant: write one such as produce:orders, consume:orders.*, read:* or admin:*"
        )
    return Grant(scope=scope, names=names)


@click.group(
    cls=CommandGroup,
    examples=(
        "raftq tokens create shop --grant 'produce:orders.*' --expires 90d",
        "raftq tokens create worker --grant consume:orders.new --grant produce:invoices",
        "raftq tokens list",
        "raftq tokens aws",
    ),
)
def tokens() -> None:
    """Create, list, show and revoke tokens."""


@tokens.command()
@click.argument("name")
@click.option(
    "--grant",
    "grants",
    callback=_parse_grants,
    multiple=True,
    required=True,
    metavar="SCOPE:NAMES",
    help="A scope and the names that it applies to. May be repeated.",
)
@click.option("--namespace", default="default", help="Namespace of the grants, or * for all.  [default]")
@click.option(
    "--expires",
    type=DurationOrTime(0, min_open=True),
    help="The token expires after this duration, such as 30d, or at this time (UTC).  [until it is revoked]",
)
@connection_options
def create(name: str, grants: list[Grant], namespace: str, expires: float | None) -> None:
    """Create a token and print it. It is shown only once.

    A grant allows a scope on one queue, topic or schedule, or on all names with a prefix. For example: --grant
    consume:invoices --grant 'produce:orders.*'. The scopes are produce, consume, read (show counts and messages without
    leasing them), cancel (only cancel messages and batches), backup (only make backups) and admin. To manage the
    cluster and its tokens, a token needs --grant 'admin:*' and --namespace '*'. NAME is only a label.
    """
    created = call_cluster(
        lambda client: client.create_token(name, grants, namespace=namespace, expires_seconds=expires),
        hints=_HINTS,
    )
    print_result(created, created.token)


@tokens.command("list")
@connection_options
def list_all() -> None:
    """List all tokens with their grants."""
    all_tokens = call_cluster(lambda client: client.tokens())
    if not print_if_json({"tokens": all_tokens}):
        print_table([("id", "name", "namespace", "expires", "grants"), *map(_row, all_tokens)], head=True)


@tokens.command()
@click.argument("token_id", metavar="ID")
@connection_options
def show(token_id: str) -> None:
    """Show the name, grants and expiry of a token."""
    token = call_cluster(lambda client: client.token(_validate_token_id(token_id)))
    if not print_if_json(token):
        labels = ("id", "name", "namespace", "expires", "grants")
        print_table([*zip(labels, _row(token), strict=True), ("created", format_utc(token.created_at_ms))])


@tokens.command()
@click.argument("token_id", metavar="ID")
@connection_options
def revoke(token_id: str) -> None:
    """Revoke a token. The cluster refuses it from then on.

    Earlier backups still have the token. Make a new backup, and restore an earlier one only with --revoke ID.
    """
    hints = ErrorHints(unknown="check with raftq tokens list")
    call_cluster(lambda client: client.revoke_token(_validate_token_id(token_id)), hints=hints)
    print_result({"id": token_id}, f"revoked {token_id}")
    advice = f"make a new backup, and restore an earlier one only with --revoke {token_id}"
    echo(f"Earlier backups still have this token: {advice}", err=True)


@tokens.command()
@connection_options
def aws() -> None:
    """Print the AWS access keys of a token, for SQS and SNS clients.

    The token is read from RAFTQ_TOKEN. Set the printed variables in the environment of the AWS client, and set
    AWS_ENDPOINT_URL_SQS to the URL of a node. Version 1 of the AWS CLI ignores that variable, so it needs
    --endpoint-url in each call.
    """
    keys = call_cluster(lambda client: client.read("/v1/token/aws", AwsKeys))
    print_result(keys, f"AWS_ACCESS_KEY_ID={keys.access_key_id}\nAWS_SECRET_ACCESS_KEY={keys.secret_access_key}")


@tokens.command()
@click.argument("file", type=FILE)
@click.option("--replace", is_flag=True, help="Replace the token in an existing FILE, to recover from a lost token.")
@json_option
def first(file: Path, replace: bool) -> None:
    """Create the first token of a cluster and print it. It is shown only once.

    The token has all rights. The command writes the token's id and hash to FILE, which must not exist. Copy FILE to
    every node and set first_token_file to it. The leader then adds the token to the cluster. If you revoke the token
    later, the file does not bring it back.

    If you have lost the admin token, run this command with --replace on the first_token_file of one node. The node
    reloads the file, and the new token works a few seconds later. Other tokens stay valid.
    """
    from raftq.node.credentials import first_token  # imported lazily because it is slow to import

    text, file_content = first_token.generate()
    if replace:
        try:
            first_token.read(file)  # so that a mistyped name cannot destroy another file, such as the cluster secret
        except UnusableFile as error:
            raise Fatal(Exit.FILE_REFUSED, f"nothing was replaced: {error}") from error
        replace_secret_file(file, file_content)
    else:
        write_secret_file(file, file_content)
    print_result({"token": text, "file": str(file)}, text)


def _validate_token_id(token_id: str) -> str:
    """Raise UsageError unless the value is a token id.

    The error does not show the value, since it may be a secret token.
    """
    if not re.fullmatch(r"[0-9a-f]{12}", token_id):
        raise click.UsageError(
            f"ID is the id of a token, 12 hex digits, not the token itself: see {suggest('tokens list')}"
        )
    return token_id


def _row(token: Token) -> tuple[str, ...]:
    grants = " ".join(f"{grant.scope}:{grant.names}" for grant in token.grants)
    expires = "never" if token.expires_at_ms is None else format_utc(token.expires_at_ms)
    return token.id, token.name, token.namespace, expires, grants
