import operator
import re
import sys
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq.queues import versions
from raftq.queues.features.topics import filters
from raftq.queues.features.topics.filters import BODY_DEPTH_MAX


def takes(conditions: Any, **attributes: Any) -> bool:
    text = msgspec.json.encode(attributes) if attributes else b""
    return filters.parse(msgspec.json.encode(conditions)).matches(text)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("conditions", "attributes", "taken"),
    [
        ({}, {}, True),
        ({"a": ["x"]}, {"a": "x"}, True),
        ({"a": ["x"]}, {"a": "y"}, False),
        ({"a": ["x"]}, {}, False),
        ({"a": ["x", "y"]}, {"a": "y"}, True),
        ({"a": ["x"], "b": [1]}, {"a": "x", "b": 1}, True),
        ({"a": ["x"], "b": [1]}, {"a": "x", "b": 2}, False),
        ({"a": [1]}, {"a": 1.0}, True),
        ({"a": [1]}, {"a": "1"}, False),
        ({"a": [1]}, {"a": True}, False),
        ({"a": [True]}, {"a": 1}, False),
        ({"a": [False]}, {"a": False}, True),
        ({"a": [0]}, {"a": -0.0}, True),
        ({"a": [9007199254740993]}, {"a": 9007199254740992.0}, False),
        ({"a": [9007199254740993]}, {"a": 9007199254740993}, True),
        ({"a": [{"prefix": "eu-"}]}, {"a": "eu-west"}, True),
        ({"a": [{"prefix": "eu-"}]}, {"a": "us"}, False),
        ({"a": [{"prefix": ""}]}, {"a": 1}, False),
        ({"a": [{"exists": True}]}, {"a": False}, True),
        ({"a": [{"exists": True}]}, {}, False),
        ({"a": [{"exists": False}]}, {}, True),
        ({"a": [{"exists": False}]}, {"a": ""}, False),
        ({"a": [{"exists": False}, "x"]}, {"a": "x"}, True),
        ({"a": [{"anything_but": ["x", 1]}]}, {"a": "y"}, True),
        ({"a": [{"anything_but": ["x", 1]}]}, {"a": 1.0}, False),
        ({"a": [{"anything_but": ["x", 1]}]}, {"a": True}, True),
        ({"a": [{"anything_but": ["x"]}]}, {}, False),
        ({"a": [{"suffix": ".png"}]}, {"a": "a.png"}, True),
        ({"a": [{"suffix": ".png"}]}, {"a": "a.gif"}, False),
        ({"a": [{"suffix": ""}]}, {"a": 1}, False),
        ({"a": [{"anything_but": {"prefix": "eu-"}}]}, {"a": "us"}, True),
        ({"a": [{"anything_but": {"prefix": "eu-"}}]}, {"a": 1}, True),
        ({"a": [{"anything_but": {"prefix": "eu-"}}]}, {"a": "eu-west"}, False),
        ({"a": [{"anything_but": {"prefix": "eu-"}}]}, {}, False),
        ({"a": [{"numeric": [">=", 1, "<", 10]}]}, {"a": 1}, True),
        ({"a": [{"numeric": [">=", 1, "<", 10]}]}, {"a": 9.99}, True),
        ({"a": [{"numeric": [">=", 1, "<", 10]}]}, {"a": 10}, False),
        ({"a": [{"numeric": ["=", 1]}]}, {"a": True}, False),
        ({"a": [{"numeric": [">", 0]}]}, {"a": "5"}, False),
        ({"a": [{"numeric": [">", 0]}]}, {}, False),
        ({"a": [{"numeric": ["<", 9007199254740993]}]}, {"a": 9007199254740992.0}, True),
        ({"a": [{"numeric": ["<=", -1]}]}, {"a": -1.0}, True),
    ],
)
def test_a_filter_matches(conditions: Any, attributes: dict[str, Any], taken: bool) -> None:
    assert takes(conditions, **attributes) is taken


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("text", "why"),
    [
        (b"{", "is not JSON"),
        (b'"\xff"', "is not JSON"),
        (b"[" * 2000, "is not JSON"),
        (b"[]", 'is an object like {"attribute": [condition, ...]}'),
        (b'{"a":"x"}', "a: give an array of conditions, at least one"),
        (b'{"a":[]}', "a: give an array of conditions, at least one"),
        (b'{"a":[["x"]]}', "a[0]: an attribute is a text, a number, true or false, not an array"),
        (b'{"a":[{"anything_but":[{}]}]}', "a[0].anything_but[0]: an attribute is a text, a number, true or false"),
        (b'{"a":[{}]}', "a[0]: give one of prefix, exists, anything_but, numeric, suffix, "),
        (b'{"a":[{"prefix":"x","exists":true}]}', "a[0]: give one of prefix, exists, anything_but, numeric"),
        (b'{"a":[{"infix":"x"}]}', "a[0]: unknown condition 'infix': use one of prefix, exists, "),
        (b'{"a":[{"suffix":1}]}', "a[0]: suffix takes a text"),
        (b'{"a":[{"anything_but":{"cidr":"x"}}]}', "a[0]: anything_but takes an array of values, at least one, or "),
        (b'{"a":[{"cidr":"10.0.0.0/33"}]}', "a[0]: '10.0.0.0/33' does not appear to be an IPv4 or IPv6 network"),
        (b'{"a":[{"cidr":"fe80::%1/64"}]}', "a[0]: 'fe80::%1/64' has a zone"),
        (b'{"$body":{"a":{"b":["c"],"d":7}}}', "d: give an array of conditions, at least one"),
        (b'{"$or":[{"a":["b"]}]}', "$or[0]: unknown condition 'a'"),
        (b'{"$body":' * 18 + b"{}" + b"}" * 18, "a filter can be nested 16 deep"),
        (b'{"a":[{"anything_but":{"prefix":1}}]}', "a[0]: anything_but takes an array of values, at least one, or "),
        (b'{"a":[{"prefix":1}]}', "a[0]: prefix takes a text"),
        (b'{"a":[{"exists":1}]}', "a[0]: exists takes true or false"),
        (b'{"a":[{"anything_but":[]}]}', "a[0]: anything_but takes an array of values, at least one"),
        (b'{"a":[{"anything_but":"xy"}]}', "a[0]: anything_but takes an array of values, at least one"),
        (b'{"a":[{"numeric":[">"]}]}', "a[0]: numeric takes an array like"),
        (b'{"a":[{"numeric":["!",1]}]}', "a[0]: numeric takes an array like"),
        (b'{"a":[{"numeric":[">",true]}]}', "a[0]: numeric takes an array like"),
        (b'{"a":[{"numeric":[">",1,"<"]}]}', "a[0]: numeric takes an array like"),
        (b'{"a":[9223372036854775808]}', "a[0]: 9223372036854775808 does not fit in 64 bits"),
        (b'{"a":[1e999]}', "is not JSON"),
    ],
)
def test_invalid_filters_are_refused(text: bytes, why: str) -> None:
    with pytest.raises(ValueError, match=re.escape(why)) as raised:
        filters.parse(text)
    assert str(raised.value).startswith(why)


def test_a_filter_is_bounded() -> None:
    filters.parse(msgspec.json.encode({f"a{at}": list(range(5)) for at in range(10)}))
    with pytest.raises(ValueError, match="at most 10 attributes, this one has 11"):
        filters.parse(msgspec.json.encode({f"a{at}": [1] for at in range(11)}))
    with pytest.raises(ValueError, match="at most 150 values"):
        filters.parse(msgspec.json.encode({"a": [1], "b": [{"anything_but": list(range(150))}]}))
    with pytest.raises(ValueError, match="at most 50 conditions"):
        filters.parse(msgspec.json.encode({"a": [1, 2], "b": [{"prefix": "c"}] * 50}))
    with pytest.raises(ValueError, match="at most 8,192 bytes, this one has 8,202"):
        filters.parse(msgspec.json.encode({"a": ["x" * 8_192]}))


@pytest.mark.parametrize(("largest", "larger"), [([1] * 50, [1] * 51), (["x" * 4_086], ["x" * 4_087])])
def test_a_filter_that_older_nodes_refuse_needs_the_new_machine_version(largest: list[Any], larger: list[Any]) -> None:
    assert filters.parse(msgspec.json.encode({"a": largest})).since == 1
    assert filters.parse(msgspec.json.encode({"a": larger})).since == versions.LARGE_FILTERS


VALUES = st.one_of(
    st.sampled_from(["", "a", "ab", "b", True, False, 0, 1, 1.0, 0.5, 2, 1 << 62, float(1 << 62), (1 << 62) + 1]),
    st.integers(-3, 3),
    st.floats(-3, 3),
)
NUMBERS = VALUES.filter(lambda value: not isinstance(value, str | bool))
BOUNDS = st.tuples(st.sampled_from(["<", "<=", "=", ">=", ">"]), NUMBERS)
CONDITIONS = st.one_of(
    VALUES,
    st.builds(lambda prefix: {"prefix": prefix}, st.sampled_from(["", "a", "ab"])),
    st.builds(lambda suffix: {"suffix": suffix}, st.sampled_from(["", "b", "ab"])),
    st.builds(lambda prefix: {"anything_but": {"prefix": prefix}}, st.sampled_from(["", "a", "ab", "b"])),
    st.builds(lambda there: {"exists": there}, st.booleans()),
    st.builds(lambda but: {"anything_but": but}, st.lists(VALUES, min_size=1, max_size=3)),
    st.builds(lambda bounds: {"numeric": [*sum(bounds, ())]}, st.lists(BOUNDS, min_size=1, max_size=2)),
)


def same(value: Any, other: Any) -> bool:
    return isinstance(value, bool) == isinstance(other, bool) and value == other


def meets(condition: Any, attributes: dict[str, Any]) -> bool:
    """Evaluate one condition in the simplest way."""
    if not isinstance(condition, dict):
        return "a" in attributes and same(attributes["a"], condition)
    [(kind, operand)] = condition.items()
    if kind == "exists" or "a" not in attributes:
        return kind == "exists" and ("a" in attributes) == operand
    value = attributes["a"]
    if kind == "prefix":
        return isinstance(value, str) and value.startswith(operand)
    if kind == "suffix":
        return isinstance(value, str) and value.endswith(operand)
    if kind == "anything_but" and isinstance(operand, dict):
        return not (isinstance(value, str) and value.startswith(operand["prefix"]))
    if kind == "anything_but":
        return not any(same(value, one) for one in operand)
    compare = {"<": operator.lt, "<=": operator.le, "=": operator.eq, ">=": operator.ge, ">": operator.gt}
    bounds = zip(operand[::2], operand[1::2], strict=True)
    return not isinstance(value, str | bool) and all(compare[sign](value, bound) for sign, bound in bounds)


@pytest.mark.slow
@given(
    st.lists(CONDITIONS, min_size=1, max_size=6), st.one_of(st.just({}), st.builds(lambda value: {"a": value}, VALUES))
)
@settings(max_examples=500, deadline=None)
def test_many_conditions_match_like_each_single_one(conditions: list[Any], attributes: dict[str, Any]) -> None:
    assert takes({"a": conditions}, **attributes) == any(meets(one, attributes) for one in conditions)


@pytest.mark.parametrize(
    ("condition", "taken", "others"),
    [
        ({"wildcard": "a*c*e"}, ["ace", "abcde", "acce"], ["ac", "aec", "xace", 7]),
        ({"wildcard": "aba*aba"}, ["abaaba"], ["aba", "ababa"]),
        ({"wildcard": "a"}, ["a"], ["aa", "*"]),
        ({"anything_but": {"wildcard": "a*"}}, ["b", 7], ["a", "ab"]),
        ({"anything_but": {"suffix": "a"}}, ["b", True], ["a", "ba"]),
        ({"equals_ignore_case": "Éa"}, ["éA", "éa"], ["ea", 7]),
        ({"cidr": "10.0.0.0/24"}, ["10.0.0.255"], ["10.0.1.0", "10.0.0.256", "10.0.0", "::a00:1", 167772161]),
        ({"cidr": "2001:db8::/64"}, ["2001:0db8:0:0:1::"], ["2001:db8:0:1::", "2001:db8::1%1"]),
    ],
)
def test_conditions_on_texts(condition: Any, taken: list[Any], others: list[Any]) -> None:
    assert all(takes({"a": [condition]}, a=one) for one in taken)
    assert not any(takes({"a": [condition]}, a=one) for one in others)


SCALARS = st.sampled_from([0, 1, 1.0, 2.5, True, False, None, "", "a", "Ab", "ab", "ba", "É", "10.0.0.1", "::1"])
ALL_CONDITIONS = st.one_of(
    SCALARS,
    st.builds(lambda exists: {"exists": exists}, st.booleans()),
    st.sampled_from(
        [
            *[{"numeric": [sign, 1]} for sign in ("<", "<=", "=", ">=", ">")],
            *[{"wildcard": pattern} for pattern in ("ab", "*", "a*", "*a", "*b*", "*x*")],
            *[{"cidr": network} for network in ("10.0.0.0/24", "10.0.1.0/24", "::/0")],
            {"anything_but": [1, "a"]},
            *[
                condition
                for kind in ("prefix", "suffix", "equals_ignore_case")
                for text in ("", "a", "ab", "é")
                for condition in ({kind: text}, {"anything_but": {kind: text}})
            ],
        ]
    ),
)


def takes_body(fields: Any, body: Any) -> bool:
    return filters.parse(msgspec.json.encode({"$body": fields})).matches(b"", msgspec.json.encode(body))


@pytest.mark.slow
@given(st.lists(ALL_CONDITIONS, min_size=1, max_size=3), st.lists(SCALARS, min_size=9, max_size=15))
@settings(max_examples=200, deadline=None)
def test_each_object_of_a_long_array_matches_as_it_does_alone(conditions: list[Any], values: list[Any]) -> None:
    """Long arrays are indexed, and single values are not."""
    items = [*[{"at": at, "value": value} for at, value in enumerate(values)], {"at": len(values)}]
    body = filters.parse_body(msgspec.json.encode({"items": items}))
    for item in items:
        accepts = filters.parse(msgspec.json.encode({"$body": {"items": {"at": [item["at"]], "value": conditions}}}))
        assert accepts.matches_parsed({}, body) == takes_body({"value": conditions}, item)


@pytest.mark.parametrize(
    ("fields", "body", "taken"),
    [
        ({"a": {"b": [1], "c": [2]}}, {"a": [{"b": 1}, {"c": 2}]}, False),
        ({"a": {"b": [1], "c": [2]}}, {"a": [{"b": 1}, [[{"b": [3, 1], "c": 2}]]]}, True),
        ({"a.b": [1], "a.c": [2]}, {"a": [{"b": 1}, {"c": 2}]}, True),
        ({"a.b.c": [1]}, {"a.b": [{"c": 1}], "a": 7}, True),
        ({"a.b.c": [1]}, {"a": {"b.c": 1}}, True),
        ({"a.b.c": [1]}, {"a": {"b": {"c": 2}}, "a.b": {"d": 1}}, False),
        ({"a": {"b": [{"exists": False}]}}, {}, True),
        ({"a": {"b": [{"exists": False}]}}, {"a": [{"b": 1}]}, False),
        ({"a": {"b": [{"exists": False}]}}, {"a": [{"b": 1}, []]}, True),
        ({"a": {"b": [{"exists": False}]}}, {"a": [{"b": 1}, 7]}, True),
        ({"a": [{"exists": True}]}, {"a": [{"b": 1}, []]}, False),
        ({"a": {"$or": [{"b": [1]}, {"c": [1]}], "d": [1]}}, {"a": [{"b": 1}, {"d": 1}]}, False),
        ({"a": {"$or": [{"b": [1]}, {"c": [1]}], "d": [1]}}, {"a": [{"b": 1}, {"c": 1, "d": 1}]}, True),
    ],
)
def test_nested_fields_must_match_in_the_same_object(fields: Any, body: Any, taken: bool) -> None:
    assert takes_body(fields, body) == taken


@pytest.mark.parametrize("kind", ["prefix", "suffix", "equals_ignore_case", "wildcard", "cidr", "numeric", "equal"])
def test_only_the_first_filter_traverses_a_large_body(kind: str) -> None:
    def accepts(at: int) -> filters.Filter:
        operand = {"cidr": f"10.0.{at}.0/24", "numeric": ["=", at], "wildcard": f"*w{at}*"}.get(kind, f"w{at}")
        condition = operand if kind == "equal" else {kind: operand}
        return filters.parse(msgspec.json.encode({"$body": {"items": {"sku": [condition]}}}))

    body = filters.parse_body(msgspec.json.encode({"items": [{"sku": str(at)} for at in range(2_000)]}))
    assert not accepts(0).matches_parsed({}, body)
    second, events, before = accepts(1), [], sys.getprofile()
    sys.setprofile(lambda _frame, event, _argument: events.append(event))
    try:
        second.matches_parsed({}, body)
    finally:
        sys.setprofile(before)
    assert len(events) < 200


def test_an_attribute_may_have_the_name_of_an_operator() -> None:
    """These filters are older than `$or` and `$body`."""
    for text in (b'{"$or":["a"]}', b'{"$or":[{"prefix":"a"},{"suffix":"b"}]}', b'{"$body":["a"]}'):
        parsed = filters.parse(text)
        assert parsed.since <= versions.AWS
        assert parsed.matches(b'{"$or":"a","$body":"a"}')
        assert not parsed.matches(b"{}")


@pytest.mark.parametrize("depth", [1, BODY_DEPTH_MAX, BODY_DEPTH_MAX + 1, 100_000])
def test_a_deep_body_matches_no_filter_on_any_node(depth: int) -> None:
    """Each Python has another limit of its own. Brackets in texts do not count."""
    accepts = filters.parse(b'{"$body":{"a":[{"exists":true}]}}')
    body = b'{"a":[%b7%b,"\\\\\\"[[[["]}' % (b"[" * (depth - 2), b"]" * (depth - 2))
    assert accepts.matches(b"", body) == (depth <= BODY_DEPTH_MAX)
    assert accepts.matches(b"", msgspec.json.encode(body.decode())) == (depth <= BODY_DEPTH_MAX)


def test_a_stored_filter_is_compact_and_equal() -> None:
    parsed = filters.parse(b' { "a" : [ 1.0 , {"numeric": [ ">", 1 ]} ] } ')
    assert parsed.text == b'{"a":[1.0,{"numeric":[">",1]}]}'
    assert filters.parse(parsed.text).text == parsed.text


def test_invalid_attributes_count_as_none() -> None:
    assert filters.parse(b'{"a":[{"exists":false}]}').matches(b"[1")
    assert filters.parse_attributes(b'{"a":1}') == {"a": 1}
