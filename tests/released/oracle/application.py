"""One worker with the routes of many sample values. A producer, `raftq worker` and its processes all import it.

ORACLE_MODULES names the modules of the values, and ORACLE_PATTERN selects values.
"""

import importlib
import os
import re

from tests.released.oracle.journal import JournalWriter
from tests.released.oracle.observation import Observation
from tests.released.oracle.program import Run, check_source
from tests.released.oracle.routes import ROUTES, SAMPLES, Route

check_source()
for module in os.environ["ORACLE_MODULES"].split():
    importlib.import_module(f"tests.released.oracle.{module}")

#: Names the queues that all values share.
shared = Run("application", Observation(), None)
worker = shared.worker()

runs = [Run(name, JournalWriter(name), None) for name in SAMPLES if re.search(os.environ["ORACLE_PATTERN"], name)]
routes = [Route(run, worker, name, *SAMPLES[run.name]) for run in runs for name in ROUTES]
