"""How the comparison with the last release observes a program, and judges a difference."""

import logging
import shutil
import warnings

import pytest
from hypothesis import given
from hypothesis import strategies as st

import raftq
from tests.released.oracle import comparison
from tests.released.oracle.comparison import ASPECTS, Intended, complaints
from tests.released.oracle.observation import Observation

PROGRAMS = ("lazy/result", "lazy/chain", "stop/by_a_call")
differences = st.sets(st.tuples(st.sampled_from(PROGRAMS), st.sampled_from(ASPECTS)))


def side(changed=()):
    return {
        program: {"texts": []} | {aspect: {"label": (program, aspect) in changed} for aspect in ASPECTS}
        for program in PROGRAMS
    }


@given(changed=differences, listed=differences)
def test_the_comparison_passes_only_if_the_list_names_exactly_the_differences(changed, listed):
    intended = [Intended(*program.split("/"), aspect) for program, aspect in listed]
    texts = complaints(side(), side(changed), intended, is_whole=True)

    assert {text.partition(":")[0] for text in texts} == {program for program, _ in changed ^ listed}


def test_a_wildcard_covers_the_variants_of_one_subject():
    new = side({(program, "runs") for program in PROGRAMS})
    [text] = complaints(side(), new, [Intended("lazy", "*", "runs")], is_whole=True)

    assert text.startswith("stop/by_a_call: runs")


def test_an_entry_of_a_subject_that_has_not_run_fails_only_the_whole_comparison():
    intended = [Intended("numpy", "*", "runs")]

    assert complaints(side(), side(), intended, is_whole=False) == []
    assert complaints(side(), side(), intended, is_whole=True) == ["numpy/*: runs is listed, but does not differ"]


def test_an_entry_needs_a_reason(tmp_path):
    path = tmp_path / "intended.toml"
    path.write_text('[[difference]]\nprograms = ["lazy/*"]\naspects = ["runs"]\nreason = ""\n')

    with pytest.raises(AssertionError, match="a field is empty"):
        comparison.read_intended(path)


def test_an_emptied_list_keeps_only_its_explanation(tmp_path):
    path = tmp_path / "intended.toml"
    shutil.copy(comparison.INTENDED, path)
    with path.open("a") as file:
        file.write('\n[[difference]]\nprograms = ["lazy/*"]\naspects = ["runs"]\nreason = "A cure."\n')
    assert Intended("lazy", "*", "runs") in comparison.read_intended(path)

    comparison.empty_list(path)
    assert comparison.read_intended(path) == []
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
    assert complaints(old, observe("new words", error=InternalError), [], is_whole=True) == []

    [text] = complaints(old, observe("old words", warning_count=2, error=ValueError), [], is_whole=True)
    assert text.startswith("subject/variant: raised, warnings")


def test_a_timeout_on_a_slow_machine_is_no_difference():
    text = "job 1-0-1 of jobs may come again: it may have happened or not: no answer in time"
    assert complaints(observe(text), observe(text, warning_count=2), [], is_whole=True) == []
