"""`manage.py raftq_dev`: runs `raftq dev`, with its options, for the tasks of the project."""

from raftq.cli.local.dev import dev
from raftq.django.management.cli_command import CliCommand


class Command(CliCommand):
    help = "For development: run a node, and a reloading worker for the tasks of this project."
    command = dev
