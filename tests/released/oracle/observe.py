"""Runs programs with the raftq on the path, and writes what each has seen.

Usage: python -m tests.released.oracle.observe OUTPUT PATTERN MODULE...
"""

import gc
import importlib
import json
import os
import re
import sys
from pathlib import Path

import raftq
from raftq.testing import Server
from tests.released.oracle.observation import Observation
from tests.released.oracle.program import PROGRAMS, Run, WorkerFailed, check_source


def load(modules, pattern):
    """Return the names of the modules' programs whose subject matches."""
    for module in modules:
        importlib.import_module(f"tests.released.oracle.{module}")
    return [name for name in PROGRAMS if re.search(pattern, name.partition("/")[0])]


def observe(name, client):
    run = Run(name, Observation(), client)
    seen = run.seen
    with seen.listening():
        try:
            PROGRAMS[name].function(run)
        except WorkerFailed as failure:
            seen = Observation()  # how far the other jobs have got is a matter of chance
            with seen.catching("worker"):
                raise failure.__cause__ from None
        except Exception as error:
            error.add_note(f"in the program {name}")
            raise

        # The warnings of finalizers belong to this program. Freezing keeps the next collection quick.
        gc.collect()
        gc.freeze()

    if PROGRAMS[name].uses_node:
        run.delete_queues()
    return seen.as_json()


def main(output, pattern, *modules):
    check_source()
    observations = {}
    if names := load(modules, pattern):
        with Server(seconds=600) as server, raftq.Client(server.url) as client:
            os.environ["RAFTQ_URL"] = server.url
            observations = {name: observe(name, client) for name in names}

    Path(output).write_text(json.dumps(observations, indent=1))


if __name__ == "__main__":
    main(*sys.argv[1:])
