"""The exit codes and the `--json` output of the commonest commands, as a script sees them.

These are enqueue, lease, ack, nack, stats, jobs, why, queues, messages and cluster. They run in this process, because
starting Python would cost far more than they do.
"""

import io
import json
import re
import runpy
import shlex
import sys
from contextlib import redirect_stderr, redirect_stdout
from unittest import mock

import pytest

from tests.released.oracle.program import program

#: The fields whose values depend on the clock, the machine, the version or earlier programs, or are wording.
_UNSTABLE = re.compile(
    r"[._](ms|index|id|term|receipt|fence|worker|by|text|version|api_url|oldest_ready_seconds|clock_jump_seconds)$"
)
#: Measurements and background work, which may also be null.
_MEASURED = re.compile(r"\.(rates\..*|wait_seconds|run_seconds|verification|verifying)$")


def _fields(value, path):
    """Yield the path and the value of each field, so that a new field is a difference of one line."""
    if _MEASURED.search(path):
        yield path, "measured"
    elif isinstance(value, dict) and value:
        for key, item in value.items():
            yield from _fields(item, f"{path}.{key}")
    elif isinstance(value, list) and value:
        for number, item in enumerate(value):
            yield from _fields(item, f"{path}.{number}")
    elif _UNSTABLE.search(path):
        yield path, type(value).__name__
    else:
        yield path, value


def _execute(arguments):
    """Return the exit code and the standard output of `raftq`."""
    stdout = io.TextIOWrapper(io.BytesIO(), write_through=True)
    stderr = io.TextIOWrapper(io.BytesIO())
    with (
        mock.patch.object(sys, "argv", ["raftq", *arguments]),
        redirect_stdout(stdout),
        redirect_stderr(stderr),
        pytest.raises(SystemExit) as ended,
    ):
        runpy.run_module("raftq.cli", run_name="__main__")

    stdout.flush()
    return ended.value.code, stdout.buffer.getvalue()


class Script:
    def __init__(self, run):
        self._seen = run.seen
        self._names = {"queue": run.queue(), "dead": run.queue("dead")}

    def call(self, line, **values):
        """Run a command with `--json`, note its outcome, and return its document. The line is also the label."""
        code, output = _execute([*shlex.split(line.format(**self._names, **values)), "--json"])
        self._seen.arrived(f"{line} -> exit code", int(code))

        try:
            document = json.loads(output)
        except ValueError:
            self._seen.arrived(f"{line} -> output", "no JSON" if output else "empty")
            return None

        for path, value in _fields(document, ""):
            self._seen.arrived(f"{line} -> {path}", value)
        return document


def receipt(run):
    [message] = run.client.lease(run.queue(), lease_seconds=3600)
    return message.receipt


@program
def life_of_a_message(run):
    script = Script(run)
    script.call("queues create {queue} --dead-letter-queue {dead} --max-failures 1 --result-seconds 600")
    script.call("enqueue {queue} ada -a country=de --dedup-id first")
    script.call("enqueue {queue} again --dedup-id first")
    script.call("ack {queue} {receipt} --result 7", receipt=receipt(run))

    script.call("""enqueue {queue} '{{"order": 7}}' --body-json --group ada""")
    script.call("nack {queue} {receipt} --reason 'no such file'", receipt=receipt(run))
    script.call("jobs dead")
    script.call("messages peek {dead}")
    script.call("queues redrive {dead}")

    script.call("lease {queue} --lease 3600")
    script.call("stats {queue}")


@program
def inspection(run):
    message = run.client.queue(run.queue()).enqueue({"order": 7}, attributes={"total": 3})
    run.client.pause(run.queue())

    script = Script(run)
    script.call("queues list")
    script.call("queues show {queue}")
    script.call("messages show {queue} {id}", id=message.id)
    script.call("jobs ready")
    script.call("why {queue}")
    script.call("cluster")


@program
def failures(run):
    script = Script(run)
    script.call("stats {queue}")
    script.call("queues show {queue}")
    script.call("enqueue {queue}")
    script.call("enqueue {queue} ada --priority 10000")
    script.call("jobs no-such-state")

    script.call("queues create {queue}")
    script.call("lease {queue}")
    script.call("messages show {queue} 1-0-999")
    script.call("why")

    run.client.queue(run.queue()).enqueue("ada")
    used = receipt(run)
    run.client.ack(run.queue(), [used])
    script.call("ack {queue} {receipt}", receipt=used)
    script.call("nack {queue} {receipt}", receipt=used)
    script.call("ack {queue} no-receipt")
