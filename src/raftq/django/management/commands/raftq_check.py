"""`manage.py raftq_check`: runs `raftq check`, with its options, for the tasks of the project."""

from raftq.cli.check.command import check
from raftq.django.management.cli_command import CliCommand


class Command(CliCommand):
    help = "Check that the code of this project can run the tasks in the cluster."
    command = check
