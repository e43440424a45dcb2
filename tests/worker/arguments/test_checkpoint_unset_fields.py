"""A partial update that passes through a checkpoint erases nothing, and keeps all its values."""

from itertools import count

import msgspec
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, Field, PrivateAttr, model_validator

from raftq.worker.arguments.checkpoint_results import ResultType


class Patch(BaseModel):
    name: str | None = None
    email: str | None = None
    plan: str = "free"


class Wide(BaseModel):
    name: str | None
    email: str | None = None


class Picky(BaseModel):
    name: str | None = None

    @model_validator(mode="before")
    @classmethod
    def needs_name(cls, values):
        return {"name": values["name"]} if values else {"name": "nobody"}


def saved_and_restored(result, kind):
    def function(): ...

    function.__annotations__["return"] = kind
    result_type = ResultType(function)
    data = result_type.encode(result, 16_000)
    return msgspec.msgpack.decode(data), result_type.decode(data)


@given(st.dictionaries(st.sampled_from(["name", "email"]), st.sampled_from([None, "ada"])))
def test_a_field_that_is_none_comes_back_set_only_if_it_was_set(fields):
    _, [restored] = saved_and_restored([Patch(**fields)], list[Patch])
    assert restored.model_dump(exclude_unset=True) == {"plan": "free"} | fields


def test_other_defaults_are_saved_since_a_later_attempt_may_have_new_ones():
    assert saved_and_restored(Patch(), Patch)[0] == {"plan": "free"}


def test_a_reader_without_the_model_gets_all_fields():
    assert saved_and_restored(Patch(), dict)[1] == {"name": None, "email": None, "plan": "free"}


def test_a_member_of_a_union_keeps_its_class():
    restored = saved_and_restored(Wide(name="ada"), Patch | Wide)[1]
    assert (type(restored), restored.model_fields_set) == (Wide, {"name"})


class Stamped(BaseModel):
    email: str | None = None
    stamp: int = Field(default_factory=count().__next__)
    _loaded: int = PrivateAttr(default_factory=count().__next__)


def test_a_dict_that_becomes_a_model_saves_its_factorys_value_but_no_unset_field():
    assert saved_and_restored({}, Stamped)[0].keys() == {"stamp"}


def test_a_field_stays_if_a_validator_would_fill_it():
    assert saved_and_restored(Picky.model_construct(), Picky)[1].name is None
