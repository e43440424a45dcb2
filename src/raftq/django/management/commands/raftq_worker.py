"""`manage.py raftq_worker`: runs `raftq worker`, with its options, for the tasks of the project."""

from raftq.cli.workers.worker import worker
from raftq.django.management.cli_command import CliCommand


class Command(CliCommand):
    help = "Run the tasks of this project until SIGTERM or Ctrl-C."
    command = worker
