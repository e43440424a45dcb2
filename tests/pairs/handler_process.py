"""The module that the process of a handler imports to find its worker."""

import json
import logging
import os

from tests.pairs.program import PROGRAM_VARIABLE, Program

logging.disable()
program = Program(*json.loads(os.environ[PROGRAM_VARIABLE]))
worker = program.worker
if program.rows["send"].startswith("Django task"):
    from tests.pairs import django_project

    django_project.set_up(":memory:")
    django_project.use(program, program.access.handler).enable()
    worker = django_project.task_worker(program)
