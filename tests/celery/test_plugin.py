"""A broker URL is enough: an application needs no import. `make test SUITE=celery` runs these."""

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.extended, pytest.mark.real_node]


def run(program, **environment):
    command = [sys.executable, "-W", "error::ResourceWarning", "-c", program]
    done = subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.split()


def test_the_entry_point_imports_nothing_else_and_adds_no_serializer():
    program = """import sys
from kombu.serialization import registry
from kombu.transport import TRANSPORT_ALIASES
print(*sorted(name for name in sys.modules if name.startswith(("raftq", "celery", "msgspec"))))
print("raftq" in repr([registry._encoders.keys(), registry._decoders.keys()]), "raftqs" in TRANSPORT_ALIASES)"""
    assert run(program, DEFECTS_OF_RAFTQ="") == ["raftq", "raftq.kombu_plugin", "False", "True"]


def test_the_entry_point_raises_nothing_if_kombu_changes():
    program = (
        "import sys; sys.modules['kombu.transport'] = None; import raftq.kombu_plugin as p; print(p.NO_SERIALIZER[0])"
    )
    assert run(program) == ["None"]


def test_a_producer_needs_only_the_url_and_imports_no_worker(site):
    program = """import sys, celery
app = celery.Celery()
for _ in range(2): app.send_task("job")
print(*(name for name in ("celery.worker.consumer", "raftq.worker") if name in sys.modules))"""
    assert run(program, CELERY_BROKER_URL=site.url(), RAFTQ_CA=site.ca_file, DEFECTS_OF_RAFTQ="") == []
    assert site.tasks() == ["job", "job"]


@pytest.mark.parametrize("later", ["atexit.register(send)", "threading.Thread(target=send).start()"])
def test_the_first_task_may_be_sent_after_the_main_thread_has_ended(site, later):
    program = f"""import atexit, threading, time, celery
app = celery.Celery()
def send():
    while threading.main_thread().is_alive() and threading.current_thread().name != "MainThread":
        time.sleep(0.01)
    app.send_task("job")
{later}"""
    run(program, CELERY_BROKER_URL=site.url(), RAFTQ_CA=site.ca_file, DEFECTS_OF_RAFTQ="")
    assert site.tasks() == ["job"]


def test_a_producer_works_with_a_celery_that_lacks_a_patched_name_and_warns_once(site):
    program = """import logging, sys, celery, celery.app.trace as trace, celery.backends.base
logging.basicConfig(stream=sys.stdout)
del trace.TraceInfo.handle_reject
app = celery.Celery()
for _ in range(2):
    with app.connection() as connection: app.send_task("job", connection=connection)
assert not hasattr(celery.backends.base.Backend._call_task_errbacks, "__wrapped__")"""
    words = run(program, CELERY_BROKER_URL=site.url(), RAFTQ_CA=site.ca_file, DEFECTS_OF_RAFTQ="")
    assert " ".join(words).count('runs again, or fails visibly" is off') == 1
    assert site.tasks() == ["job", "job"]
