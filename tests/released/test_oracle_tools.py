"""How the comparison with the last release observes a program, and judges a difference."""

import logging
import shutil
import warnings

import pytest
from hypothesis import given
from hypothesis import strategies as st

import raftq
from tests.released.oracle import comparison
from tests.released.oracle.comparison import ASPECTS, complaints
from tests.released.oracle.observation import Observation

PROGRAMS = ("lazy/result", "lazy/chain", "stop/by_a_call")
#: The program and the aspect of each difference -> its new value.
differences = st.dictionaries(st.tuples(st.sampled_from(PROGRAMS), st.sampled_from(ASPECTS)), st.sampled_from("ab"))


def side(changed):
    return {
        program: {"texts": []} | {aspect: {"label": changed.get((program, aspect), "old")} for aspect in ASPECTS}
        for program in PROGRAMS
    }


def pins(listed):
    intended = {}
    for (program, aspect), value in listed.items():
        intended.setdefault(program, []).append(f"{aspect}, label: {value}")
    return intended


@pytest.mark.sweep
@given(changed=differences, listed=differences)
def test_the_comparison_passes_only_if_the_list_pins_exactly_the_new_observations(changed, listed):
    texts = complaints(side({}), side(changed), pins(listed), is_whole=True)

    assert {text.split()[1] for text in texts} == {program for (program, _), _ in changed.items() ^ listed.items()}


@pytest.mark.sweep
@given(value=st.text(), padding=st.sampled_from(["", "x" * 1000]))
def test_the_printed_lines_pin_a_difference_to_its_last_character(value, padding, tmp_path_factory):
    def arriving(text):
        seen = Observation()
        seen.arrived("label", padding + text)
        return {"lazy/result": seen.as_json()}

    old = {"lazy/result": Observation().as_json()}
    [text] = complaints(old, arriving(value), {}, is_whole=True)
    path = tmp_path_factory.getbasetemp() / "intended.toml"
    path.write_text(f'[[difference]]\nreason = "A cure."\n{text}\n', encoding="utf-8")
    intended = comparison.read_intended(path)

    assert complaints(old, arriving(value), intended, is_whole=True) == []
    assert len(complaints(old, arriving(f"{value}!"), intended, is_whole=True)) == 1


def test_an_entry_of_a_program_that_has_not_run_fails_only_the_whole_comparison():
    intended = pins({("numpy/result", "runs"): "a"})

    assert complaints(side({}), side({}), intended, is_whole=False) == []
    assert complaints(side({}), side({}), intended, is_whole=True) == ["# numpy/result is listed, but does not exist"]


@pytest.mark.parametrize(
    ("entry", "error"),
    [
        ('"lazy/result" = ["runs, label: 1"]', "needs a reason"),
        ('reason = "A cure."', "needs a program"),
        ('reason = "A cure."\n"lazy/result" = []', "pins nothing"),
        ('reason = "A cure."\n"lazy/result" = "runs, label: 1"', "needs a list"),
    ],
)
def test_an_incomplete_entry_is_refused(entry, error, tmp_path):
    path = tmp_path / "intended.toml"
    path.write_text(f"[[difference]]\n{entry}\n")

    with pytest.raises(AssertionError, match=error):
        comparison.read_intended(path)


def test_an_emptied_list_keeps_only_its_explanation(tmp_path):
    path = tmp_path / "intended.toml"
    shutil.copy(comparison.INTENDED, path)
    with path.open("a") as file:
        file.write('\n[[difference]]\nreason = "A cure."\n"lazy/result" = ["runs, label: 1"]\n')
    assert comparison.read_intended(path)["lazy/result"] == ["runs, label: 1"]

    comparison.empty_list(path)
    assert comparison.read_intended(path) == {}
    assert path.read_text().startswith("# The intended differences")


def observe(text, *, warning_count=1, error=raftq.Rejected):
    seen = Observation()
    with seen.listening(), seen.catching("call"):
        for _ in range(warning_count):
            logging.getLogger("raftq.worker").warning(text)
        warnings.warn(text, stacklevel=1)
        raise error(text)
    return {"subject/variant": seen.as_json()}


def test_wording_may_differ_but_not_the_number_of_warnings_or_the_class_of_an_error():
    class InternalError(raftq.Rejected):
        __module__ = "raftq.internal"

    old = observe("old words")
    assert complaints(old, observe("new words", error=InternalError), {}, is_whole=True) == []

    [text] = complaints(old, observe("old words", warning_count=2, error=ValueError), {}, is_whole=True)
    assert '"raised, call: ValueError"' in text
    assert '"warnings, WARNING: 2"' in text


def test_a_timeout_on_a_slow_machine_is_no_difference():
    text = "job 1-0-1 of jobs may come again: it may have happened or not: no answer in time"
    assert complaints(observe(text), observe(text, warning_count=2), {}, is_whole=True) == []
