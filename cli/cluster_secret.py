"""The command `raftq secret new`: creates the shared secret with which the nodes of a cluster
authenticate each other.
"""

from __future__ import annotations

from pathlib import Path

import click

from raftq import disk_errors
from raftq.cli.command_group import CommandGroup
from raftq.cli.option_types import FILE
from raftq.node import secret_file
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.local_credentials import new_secret


@click.group(cls=CommandGroup, examples=("raftq secret new peers.secret",))
def secret() -> None:
    """Create the secret that the nodes of a cluster share."""


@secret.command()
@click.argument("file", type=FILE)
def new(file: Path) -> None:
    """Create a secret in FILE, which must not exist.

    Copy FILE to every node of the cluster, readable only by the user that runs the node, and set peer_secret_file to
    it. Anyone who has the secret can act as a node.
    """
    write_secret_file(file, new_secret())
    click.echo(f"wrote a new secret to {file}: copy it to each node, and start the node with --peer-secret-file")


def write_secret_file(file: Path, data: bytes) -> None:
    """Create a file that only its owner can read. Raises Fatal(FILE_REFUSED) if it exists or cannot be written."""
    try:
        secret_file.write(file, data)
    except FileExistsError as error:
        raise Fatal(Exit.FILE_REFUSED, f"{file} already exists and is not replaced: choose another name") from error
    except OSError as error:
        raise Fatal(Exit.FILE_REFUSED, disk_errors.format_write_error(file, error)) from error
