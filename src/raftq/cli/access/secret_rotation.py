"""The commands that rotate the cluster secret: `raftq secret add`, `switch`, `retire` and `status`.

Each step changes only the operator's copy of the secret file, and only if every node has loaded the previous step. No
secret is sent to the cluster: nodes report fingerprints.
"""

import asyncio
import re
import time
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from raftq.cli.access.secret_files import replace_secret_file
from raftq.cli.common.connection import call_cluster, connection_options, print_if_json, print_result
from raftq.cli.common.option_types import FILE, Duration
from raftq.cli.common.output import echo
from raftq.cli.common.suggested_commands import suggest
from raftq.cli.common.table_output import print_table
from raftq.node.credentials.secret_file import UnusableFile
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.local.local_credentials import new_secret

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient
    from raftq.node.credentials.cluster_secrets import ClusterSecrets

_POLL_SECONDS = 0.5
#: Maximum number of tokens that an error message names.
_TOKENS_NAMED_MAX = 5
#: Matches the files next to a secret file: keys, certificates, the first token, client.env and settings.
_OTHER_FILE = re.compile(rb'^(-----BEGIN |\{"id":|export RAFTQ_|node_id ?=)', re.MULTILINE)
_NEXT_COMMAND = {"single": "add", "added": "switch", "switched": "retire"}
_NEXT_STEP = {
    "single": "all nodes accept only this secret",
    "added": "all nodes accept the new secret. Next: {command}",
    "switched": "all nodes use the new secret. Next: give AWS clients new keys, then {command}",
}


class OldAwsKey(msgspec.Struct):
    token: str
    name: str
    seconds_ago: float


class NodeSecrets(msgspec.Struct):
    node: str
    stage: str
    fingerprints: list[str]
    problem: str
    old_aws_keys: list[OldAwsKey]


class SecretStatus(msgspec.Struct):
    nodes: list[NodeSecrets]
    silent_nodes: list[str]


_force_option = click.option(
    "--force",
    is_flag=True,
    help="Skip the checks of the cluster. Nodes and AWS clients that have not completed the previous step may be "
    "cut off.",
)

aws_idle_option = click.option(
    "--aws-idle",
    type=Duration(0),
    default="5m",
    show_default=True,
    help="Refuse to continue if an AWS client has used old keys within this time.",
)


@click.command()
@click.argument("file", type=FILE)
@_force_option
@connection_options
def add(file: Path, force: bool) -> None:
    """Begin a rotation: add a new secret to FILE.

    FILE is a copy of the nodes' peer_secret_file. Afterwards, copy it to every node. The nodes reload it, and then
    accept both secrets, but still use the old one.
    """
    secrets = _read_for_step(file, "add")
    if not force:
        _require_loaded(file, secrets)
    elif _OTHER_FILE.search(secrets.accepted[0]):  # any bytes can be a secret, so a wrong name would destroy the file
        line = f"{file} was not changed, because it does not look like a cluster secret"
        raise Fatal(Exit.FILE_REFUSED, f"{line}: name a copy of peer_secret_file, or leave out --force")
    _write_step(file, secrets.added(new_secret().strip()), f"added a new secret to {file}")


@click.command()
@click.argument("file", type=FILE)
@_force_option
@connection_options
def switch(file: Path, force: bool) -> None:
    """Continue a rotation: use the new secret in FILE.

    Afterwards, copy FILE to every node. The nodes then use the new secret, and still accept the old one. From then on,
    `raftq tokens aws` prints new keys.
    """
    secrets = _read_for_step(file, "switch")
    if not force:
        _require_loaded(file, secrets)
    _write_step(file, secrets.switched(), f"switched {file} to the new secret")


@click.command()
@click.argument("file", type=FILE)
@aws_idle_option
@_force_option
@connection_options
def retire(file: Path, aws_idle: float, force: bool) -> None:
    """Finish a rotation: remove the old secret from FILE.

    Afterwards, copy FILE to every node. The nodes then refuse the old secret, and the AWS keys derived from it.
    """
    secrets = _read_for_step(file, "retire")
    if not force:
        require_idle_aws_keys(file, _require_loaded(file, secrets), aws_idle)
    _write_step(file, secrets.retired(), f"removed the old secret from {file}")


@click.command()
@click.argument("file", type=FILE)
@click.option("--wait", type=Duration(0), default=0, help="Wait up to this long for all nodes to load FILE.")
@connection_options
def status(file: Path, wait: float) -> None:
    """Show whether all nodes have loaded the secrets in FILE.

    The exit code is 0 if they have, so that the next step of a rotation is safe, and 33 if not. Secrets are shown as
    fingerprints. Tokens whose old AWS keys were used during the rotation are listed, too.
    """
    secrets = read_secrets(file)
    found = _query(file, secrets, wait)
    if not print_if_json(found):
        rows = [_row(node.node, node.stage, node.fingerprints) for node in found.nodes]
        rows += [_row(node, "unknown", []) for node in found.silent_nodes]
        own = _row("(file)", secrets.stage, secrets.fingerprints)
        print_table([("node", "stage", "uses", "also accepts"), own, *rows], head=True)
        if secrets.stage == "switched":
            for key in _old_aws_keys(found):
                echo(f"old AWS keys: {_describe(key)}")
    if obstacles := find_obstacles(file, secrets, found):
        raise Fatal(Exit.REFUSED, f"not all nodes have loaded {file}: {'; '.join(obstacles)}")
    echo(_NEXT_STEP[secrets.stage].format(command=suggest(f"secret {_NEXT_COMMAND[secrets.stage]}", file)), err=True)


def read_secrets(file: Path) -> ClusterSecrets:
    from raftq.node.credentials import cluster_secrets  # imported lazily because it is slow to import

    try:
        return cluster_secrets.read(file, "the secret file")
    except UnusableFile as error:
        raise Fatal(Exit.FILE_REFUSED, str(error)) from error


def _read_for_step(file: Path, command: str) -> ClusterSecrets:
    """Read the file. Raises Fatal unless `command` is its next step."""
    secrets = read_secrets(file)
    if (due := _NEXT_COMMAND[secrets.stage]) != command:
        raise Fatal(
            Exit.FILE_REFUSED,
            f"{file} was not changed: the steps are add, switch and retire, and its next step is "
            f"{suggest(f'secret {due}', file)}",
        )
    return secrets


def _require_loaded(file: Path, secrets: ClusterSecrets) -> SecretStatus:
    """Return the status of the nodes. Raises Fatal unless all of them have loaded `secrets`."""
    found = _query(file, secrets, 0)
    if obstacles := find_obstacles(file, secrets, found):
        raise Fatal(Exit.REFUSED, f"{file} was not changed, because not all nodes have it: {'; '.join(obstacles)}")
    return found


def require_idle_aws_keys(file: Path, found: SecretStatus, aws_idle: float) -> None:
    """Raise Fatal if an AWS client has used old keys within the last `aws_idle` seconds."""
    in_use = [key for key in _old_aws_keys(found) if key.seconds_ago < aws_idle]
    if in_use:
        named = "; ".join(map(_describe, in_use[:_TOKENS_NAMED_MAX]))
        if (more := len(in_use) - _TOKENS_NAMED_MAX) > 0:
            named += f"; and {more:,} more, which {suggest('secret status', file)} lists"
        raise Fatal(
            Exit.REFUSED,
            f"{file} was not changed, because AWS clients still use old keys: {named}. "
            f"Give them new keys with {suggest('tokens aws')}, and try again {aws_idle:g} s later (--aws-idle)",
        )


def _query(file: Path, secrets: ClusterSecrets, wait_seconds: float) -> SecretStatus:
    """Return the status of the nodes, as soon as all have loaded `secrets`, or when `wait_seconds` have passed."""
    deadline = time.monotonic() + wait_seconds

    async def poll(client: AsyncClient) -> SecretStatus:
        while True:
            found = await client.read("/v1/cluster/secrets", SecretStatus)
            if not find_obstacles(file, secrets, found) or time.monotonic() >= deadline:
                return found
            await asyncio.sleep(_POLL_SECONDS)

    return call_cluster(poll)


def find_obstacles(file: Path, secrets: ClusterSecrets, found: SecretStatus) -> list[str]:
    """Return a sentence for each reason why the next step is not safe, with the nodes that it applies to."""
    nodes_by_reason: dict[str, list[str]] = {}
    for node in found.nodes:
        if reason := _obstacle(file, secrets, node):
            nodes_by_reason.setdefault(reason, []).append(node.node)
    if found.silent_nodes:
        reason = "no response (a node that is down, or has no secret in common with the others)"
        nodes_by_reason[reason] = found.silent_nodes
    return [f"{', '.join(nodes)}: {reason}" for reason, nodes in nodes_by_reason.items()]


def _obstacle(file: Path, secrets: ClusterSecrets, node: NodeSecrets) -> str:
    from raftq.node.credentials.cluster_secrets import is_later_step  # imported lazily because it is slow to import

    if node.problem:
        return node.problem
    if not node.fingerprints:
        return "peer_secret_file is not set, so there is no secret to rotate"
    if set(node.fingerprints).isdisjoint(secrets.fingerprints):
        return f"no secret in common with {file}. Check --url, or fetch the file from a node"
    if (node.stage, node.fingerprints) == (secrets.stage, secrets.fingerprints):
        return ""
    if is_later_step(node.stage, node.fingerprints, secrets):
        return f"already at a later step than {file}. Fetch the file from there, and continue with that copy"
    return f"copy {file} to peer_secret_file, and wait until it is loaded"


def _old_aws_keys(found: SecretStatus) -> list[OldAwsKey]:
    """Return the latest use of each token's old keys on any node, the most recent first."""
    latest: dict[str, OldAwsKey] = {}
    for key in sorted((key for node in found.nodes for key in node.old_aws_keys), key=lambda key: key.seconds_ago):
        latest.setdefault(key.token, key)
    return list(latest.values())


def _describe(key: OldAwsKey) -> str:
    return f"token {key.token} ({key.name}), last used {key.seconds_ago:.0f} s ago"


def _row(name: str, stage: str, fingerprints: list[str]) -> tuple[str, ...]:
    return name, stage, "".join(fingerprints[:1]) or "-", " ".join(fingerprints[1:]) or "-"


def _write_step(file: Path, secrets: ClusterSecrets, done: str) -> None:
    replace_secret_file(file, secrets.encode())
    print_result(
        {"file": str(file), "stage": secrets.stage, "fingerprints": secrets.fingerprints},
        f"{done}: copy it to every node, then run {suggest('secret status', file, wait='5m')}",
    )
