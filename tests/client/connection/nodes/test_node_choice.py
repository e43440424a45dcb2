"""The promises of `node_choice`, for any records of up to six nodes."""

import math
from copy import deepcopy

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq.client.connection.nodes.node_choice import (
    LeaderTimeout,
    NodeRecord,
    NodeTable,
    Records,
    choose,
    needs_forwarding,
    next_in_turn,
)

URLS = [f"http://{name}:1" for name in "abcdef"]
NOW = 1000.0
JUST_NOW = NOW - 1
LONG_AGO = NOW - 100

urls = st.sampled_from(URLS)
turns = st.integers(0, 5)
records = st.builds(
    NodeRecord,
    responder=st.sampled_from([None, "node", "another server"]),
    is_unreachable=st.booleans(),
    failed_at=st.sampled_from([-math.inf, LONG_AGO, JUST_NOW]),
)
tables = st.builds(
    NodeTable,
    seeds=st.lists(urls, min_size=1, max_size=2, unique=True),
    members=st.lists(urls, unique=True),
    records=st.dictionaries(urls, records).map(Records),
    leader=st.none() | urls,
)


def is_healthy(record):
    return not record.is_unreachable and record.failed_at != JUST_NOW


@pytest.mark.sweep
@given(tables, turns, st.booleans())
def test_a_choice_is_a_known_url_and_changes_nothing(table, turn, spread):
    before = deepcopy(table)
    url, _ = choose(table, turn, NOW, spread=spread)
    assert url in [*table.urls(), table.leader]
    assert table == before


@pytest.mark.sweep
@given(tables, urls, turns)
def test_a_request_goes_straight_to_the_leader(table, leader, turn):
    table.leader = leader
    assert choose(table, turn, NOW, spread=False) == (leader, turn)
    assert not needs_forwarding(table)


@pytest.mark.sweep
@given(tables, turns, st.booleans())
def test_without_a_leader_a_healthy_node_is_chosen_if_there_is_one(table, turn, spread):
    table.leader = None
    url, _ = choose(table, turn, NOW, spread=spread)
    assert is_healthy(table.records[url]) == any(is_healthy(table.records[each]) for each in table.urls())


@given(tables, turns)
def test_the_round_robin_reaches_every_healthy_node(table, turn):
    chosen = set()
    for _ in table.urls():
        url, turn = next_in_turn(table, turn, NOW)
        chosen.add(url)
    assert chosen >= {url for url in table.urls() if is_healthy(table.records[url])}


@pytest.mark.sweep
@given(tables, turns, st.booleans())
def test_a_bypassed_leader_gets_no_request_while_another_node_works(table, turn, spread):
    leader, follower = table.members = URLS[:2]
    table.leader = table.bypassed = leader
    table.timeout = LeaderTimeout(leader, JUST_NOW, NOW + 1)
    table.records[follower] = NodeRecord("node")
    for record in table.records.values():
        record.failed_at = min(record.failed_at, LONG_AGO)

    assert choose(table, turn, NOW, spread=spread)[0] != leader
    assert needs_forwarding(table)
