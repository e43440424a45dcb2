"""Removes each patch and each matched frame of `raftq.celery.patches` in turn, and expects a test to fail.

`make test SUITE=patches` runs this.
"""

import os
import re
import sys
from importlib import import_module

import pytest
from _pytest.runner import runtestprotocol

from raftq.celery import installer, patches

FILES = [
    f"tests/celery/test_{name}.py" for name in ("failed_tasks", "early_acks", "unsent_tasks", "settings", "channel")
]
#: The module of hooks and the last part of a patched name or a frame -> a part of the name of the test that needs it.
TESTS = {
    "early_acks.apply_async": "keeps_its_lease_after_the_early_ack",
    "early_acks.flush": "no_process_has_got[written]",
    "dropped_tasks.apply_async": "the_pool_of_threads_drops",
    "sent_retries.send_task": "whatever_follows[late-backend is down",
    "sent_retries.apply_async": "whatever_follows[late-backend is down",
    "sent_retries._retry_worker_lost": "is_acked_while_the_backend_is_down",
    "sent_successors.send_task": "is_stored_once[step]",
    "sent_successors.run": "each_part_of_its_chord_once[chord]",
    "sent_successors.handle_error_state": "leaves_the_final_result",
    "unsent_tasks.handle_error_state": "[step-no route-late]",
    "unsent_tasks.handle_reject": "[retry-no route-late]",
    "unsent_tasks._call_task_errbacks": "an_unsent_error_callback_fails",
    "unsent_tasks.on_failure": "[step-no route-late]",
    "failed_tasks.on_failure": "a_reject_always_has_its_reason",
    "failed_tasks.on_timeout": "exceeds_its_time_limit",
    "failed_tasks.maybe_expire": "an_expired_task",
    "failed_tasks._success_was_stored": "succeeded_before_its_process_died",
    "failed_tasks._retry_worker_lost": "a_dead_letter_only_at_the_end",
    "failed_tasks.on_unknown_task": "[on_unknown_task]",
    "failed_tasks.on_unknown_message": "[on_unknown_message]",
    "failed_tasks.on_invalid_task": "[on_invalid_task]",
    "failed_tasks.on_decode_error": "[on_decode_error]",
    "failed_tasks.create_task_handler": "of_the_wrong_shape",
    "remote_control.compatible_transports": "which_tasks_are_revoked",
    "remote_control.filter_hidden_settings": "under_the_prefix_of_django",
    "frame.trace_task": "is_stored_once[step]",
    "frame._dispatch_callbacks_and_chain": "[step-no route-late]",
    "frame.cancel": "the_pool_solo_cannot_cancel",
    "frame.__init__": "of_the_wrong_shape",
    "frame.on_replace": "[replace-no route-late]",
}


def patch_key(hooks, name):
    return f"{hooks}.{re.split('[.:]', name)[-1]}"


def frame_key(frame):
    return f"frame.{frame[1]}"


def remove(key):
    """Call this before the first connection, which imports and installs the hooks."""
    patch = installer._patch

    def patch_others(name, hooks):
        if patch_key(hooks.__name__.removeprefix("raftq.celery."), name) != key:
            patch(name, hooks)

    installer._patch = patch_others
    for name in ("TRACER", "SENDER", "REPLACER", "CANCELLER", "REQUEST_BUILDER"):
        if frame_key(getattr(patches, name)) == key:
            setattr(patches, name, ("removed", "removed"))


def passes(test, without=None):
    if not (pid := os.fork()):
        remove(without)
        os._exit(not all(report.passed for report in runtestprotocol(test, log=False)))
    return os.waitpid(pid, 0)[1] == 0


def pytest_runtestloop(session):
    import_module("raftq.celery.suspects")  # once, instead of in each fork
    keys = {patch_key(each.hooks, name) for each in patches.PROTECTIONS for name in each.patched}
    keys |= {frame_key(frame) for each in patches.PROTECTIONS for frame in each.frames}
    assert keys == TESTS.keys(), f"name a test for each entry of patches.py: {keys ^ TESTS.keys()}"
    for key, words in TESTS.items():
        test = next(item for item in session.items if words in item.name)
        assert passes(test), f"{test.name} fails with all patches"
        is_unnoticed = passes(test, without=key)
        session.testsfailed += is_unnoticed
        print(f"without {key}, {test.name} {'STILL PASSES' if is_unnoticed else 'fails'}", flush=True)
    return True


if __name__ == "__main__":
    sys.exit(pytest.main(["-qq", *FILES], [sys.modules[__name__]]))
