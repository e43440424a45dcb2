"""The `raftq secret` commands, for the shared secret with which the nodes of a cluster authenticate each other."""

from pathlib import Path

import click

from raftq.cli.access import secret_rotation
from raftq.cli.access.secret_files import write_secret_file
from raftq.cli.common.command_group import CommandGroup
from raftq.cli.common.option_types import FILE
from raftq.cli.common.output import echo
from raftq.node.local.local_credentials import new_secret


@click.group(
    cls=CommandGroup,
    examples=(
        "raftq secret new peers.secret",
        "raftq secret add peers.secret",
        "raftq secret status peers.secret --wait 5m",
    ),
)
def secret() -> None:
    """Create or rotate the secret that the nodes of a cluster share."""


@secret.command()
@click.argument("file", type=FILE)
def new(file: Path) -> None:
    """Create a secret in FILE, which must not exist.

    Copy FILE to every node of the cluster, readable only by the user that runs the node, and set peer_secret_file to
    it. Anyone who has the secret can act as a node.
    """
    write_secret_file(file, new_secret())
    echo(f"wrote a new secret to {file}: copy it to each node, and start the node with --peer-secret-file")


for _command in (secret_rotation.add, secret_rotation.switch, secret_rotation.retire, secret_rotation.status):
    secret.add_command(_command)
