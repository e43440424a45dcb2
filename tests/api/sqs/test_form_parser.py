"""A large form is parsed in steps, with little memory, and as the standard library parses it."""

import random
import tracemalloc
from urllib.parse import parse_qsl

import pytest

from raftq.api.sqs import form_parser
from raftq.api.sqs.endpoint import new_form
from raftq.api.state.loop_throttle import run_at_once

NAMES = ["Message", "Subject", "Mess%61geBody", "QueueUrl"]
PIECES = ["%E3%81%82", "%E3", "%", "%4", "%zz", "%25", "+", "=", "a", "é", "%26", "%F0%9F%98%80"]


@pytest.mark.sweep
@pytest.mark.parametrize("step_bytes", [4, 5, 16, 4096])
def test_the_steps_do_not_change_the_result(monkeypatch, step_bytes):
    monkeypatch.setattr(form_parser, "STEP_BYTES", step_bytes)
    rng = random.Random(step_bytes)
    for _ in range(300):
        values = ["".join(rng.choices(PIECES, k=rng.randrange(12))) for _ in range(rng.randrange(5))]
        text = "".join(f"{rng.choice(NAMES)}{value and '='}{value}{rng.choice(['&', '&&'])}" for value in values)
        form, text = new_form(), text[: -rng.randrange(2) or None]
        run_at_once(form.parse(text.encode()))
        assert form.tree == dict(parse_qsl(text, keep_blank_values=True)), text


@pytest.mark.parametrize("padding", [0, 10_000])
def test_bytes_that_are_not_utf_8_are_refused(padding):
    with pytest.raises(UnicodeError):
        run_at_once(new_form().parse(b"Message=\xff" + b"a" * padding))


@pytest.mark.sweep
@pytest.mark.parametrize(
    "data",
    [b"Message=" + b"%E3%81%82" * 25_000, b"".join(b"n%d.a.b&" % n for n in range(20_000)), b"Tag.1." * 40_000],
    ids=["escapes", "names", "depth"],
)
def test_a_large_form_takes_many_steps_and_little_memory(data):
    form = new_form()
    tracemalloc.start()
    try:
        steps = sum(1 for _ in form.parse(data))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert steps >= len(data) // form_parser.STEP_BYTES
    assert peak < 4 * len(data)
