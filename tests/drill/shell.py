"""An operator's shell in a clone, with a producer beside it, for the manual's procedures in Docker and Kubernetes."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path

from raftq.node.local.polling import wait_until

HERE = Path(__file__).parent
#: The limit for one block. It only ends a hang.
BLOCK_SECONDS_MAX = 1200
#: Keeps the manual's functions and variables for the next block, and ends its background jobs.
_PROLOGUE = """
source ~/state
trap 'set +e; { declare -f; declare -p backup copy RAFTQ_TOKEN; kill $(jobs -p); wait; } > ~/state 2> /dev/null' EXIT
set -eo pipefail
"""
FILL = """
import os, sys
from raftq import Client
with Client() as client:
    for _ in range(8 * int(sys.argv[1])):
        client.queue("ballast").enqueue(os.urandom(128 << 10))
"""


class Shell:
    #: Prints the state of the cluster after a hang.
    status_command = ":"

    def __init__(self, home: Path, environment: dict[str, str], enter: Sequence[str] = ()) -> None:
        self.home, self.clone = home, home / "raftq"
        self.environment, self._enter = environment | {"HOME": str(home)}, enter
        #: Shell code that runs the following words as a client program of the cluster.
        self.as_client = "env"
        self.acknowledged: list[int] = []
        #: The longest time between two acknowledgements in each task, in seconds.
        self.pauses: dict[str, float] = {}
        (home / "state").touch()

    def command(self, script: str) -> list[str]:
        return [*self._enter, "bash", "-c", f"cd ~/raftq || exit\n{script}"]

    def run(self, script: str, typed: str = "") -> str:
        """Run commands, which must succeed, and return their standard output."""
        sys.stdout.write(f"{time.strftime('%T')} $ {script.strip()}\n")
        sys.stdout.flush()

        command = self.command(_PROLOGUE + script)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(command, env=self.environment, text=True, start_new_session=True, **pipes) as shell:
            try:
                printed, _ = shell.communicate(typed, timeout=BLOCK_SECONDS_MAX)
            except BaseException:  # also Ctrl-C, and the timeout of the whole test
                self._end_and_report(shell)
                raise

        sys.stdout.write(printed[-2000:])
        assert shell.returncode == 0, script
        return printed

    def _end_and_report(self, shell: subprocess.Popen[str]) -> None:
        running = subprocess.run(["ps", "-o", "etime,args", "-s", str(shell.pid)], capture_output=True, text=True)
        with suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
        sys.stdout.write(f"== the block still runs:\n{running.stdout}")

        with suppress(subprocess.TimeoutExpired):
            printed, _ = shell.communicate(timeout=60)
            sys.stdout.write(f"== its output so far:\n{printed[-2000:]}")

        sys.stdout.flush()
        subprocess.run(self.command(self.status_command), env=self.environment, timeout=60, check=False)

    def _python(self, arguments: str) -> list[str]:
        return self.command(f"source ~/state; exec {self.as_client} {sys.executable} {arguments}")

    def fill(self, mebibytes: int) -> None:
        subprocess.run(self._python(f"- {mebibytes}"), env=self.environment, input=FILL, text=True, check=True)

    @contextmanager
    def load(self, task: str) -> Iterator[None]:
        """Run a producer. No enqueue may fail, and afterwards the cluster must have every message once."""
        log = self.home / "load.log"
        command = self._python(f"{HERE / 'load.py'} {len(self.pauses) * 1_000_000}")
        with (
            log.open("w") as out,
            subprocess.Popen(command, env=self.environment, stdin=subprocess.PIPE, stdout=out) as producer,
        ):
            wait_until(log.read_text, 120, "the first enqueue")
            yield
        assert producer.returncode == 0
        results = [line.split() for line in log.read_text().splitlines()]
        times = [float(at) for _, at, _ in results]
        pause, began = max(((later - at, at) for at, later in pairwise(times)), default=(0, times[0]))
        self.pauses[task] = pause
        when = time.strftime("%T", time.localtime(began))
        sys.stdout.write(f"== {task}: {len(results)} messages, longest pause {pause:.2f} s at {when}\n")
        assert {outcome for _, _, outcome in results} == {"ok"}
        self.acknowledged += [int(number) for number, _, _ in results]
        self.check_messages()

    def _stored(self) -> list[int]:
        printed = subprocess.check_output(self._python(str(HERE / "stored.py")), env=self.environment)
        return sorted(map(int, printed.split()))

    def check_messages(self) -> None:
        assert self._stored() == self.acknowledged

    def check_restore(self, count_before_backup: int) -> None:
        """The cluster must have all messages up to some time during the backup, and not the latest ones."""
        stored = self._stored()
        assert 0 < count_before_backup <= len(stored) < len(self.acknowledged)
        del self.acknowledged[len(stored) :]
        assert stored == self.acknowledged

    def check_that_git_finds_no_new_file(self) -> None:
        assert self.run("git ls-files --others --exclude-standard") == ""
