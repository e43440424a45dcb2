import pytest

from tools.foreign_internals import differences, uses


@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("row._sa_instance_state", "_sa_instance_state"),
        ("getattr(row, '_own', None)", "_own"),
        ("model.__pydantic_extra__", "__pydantic_extra__"),
        ("frame.f_locals", "f_locals"),
        ("from asyncio import _get_running_loop", "_get_running_loop"),
    ],
)
def test_a_use_of_foreign_internals_is_found(source, name):
    assert uses({"a.py": source, "b.py": "_own = 1"}) == {"a.py": {name}}


@pytest.mark.parametrize("source", ["other._own", "point._replace()", "kind.__name__", "from raftq.b import _own"])
def test_own_and_documented_names_are_not_listed(source):
    assert uses({"a.py": source, "b.py": "class B:\n def f(self): self._own = 1"}) == {}


@pytest.mark.parametrize(
    ("listed", "complaint"),
    [
        ({"a.py": {"names": ["_x"], "reason": "why"}}, None),
        ({}, "a.py now relies on _x"),
        ({"a.py": {"names": ["_x", "_y"], "reason": "why"}}, "a.py no longer uses _y"),
        ({"a.py": {"names": ["_x"], "reason": " "}}, "a.py has no reason"),
    ],
)
def test_the_list_must_name_each_use_with_a_reason_and_nothing_else(listed, complaint):
    lines = list(differences({"a.py": {"_x"}}, listed))
    assert [line[: len(complaint or "")] for line in lines] == ([complaint] if complaint else [])
