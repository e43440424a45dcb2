from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq.client.connection.nodes.discovery import Discovery
from raftq.client.models import Cluster, ClusterNode

A, B, C = "http://a:1", "http://b:1", "http://c:1"


def cluster(leader: str | None, *urls: str) -> Cluster:
    return Cluster(cluster_id="c", leader=leader, nodes=[ClusterNode(id=url, api_url=url) for url in urls])


class Views:
    """Answers of the nodes to /v1/cluster."""

    def __init__(self, **views: Cluster) -> None:
        self.views = {f"http://{name}:1": view for name, view in views.items()}
        self.asked: list[str] = []

    async def __call__(self, url: str) -> Cluster | None:
        self.asked.append(url)
        return self.views.get(url)


async def test_the_leader_is_found_from_any_seed_and_kept() -> None:
    discovery = Discovery([A], Views(a=cluster(B, A, B, C)))
    await discovery.refresh()
    assert [discovery.choose() for _ in range(3)] == [B, B, B]


async def test_without_a_leader_all_are_tried_in_turn() -> None:
    discovery = Discovery([A], Views(a=cluster(None, A, B, C)))
    await discovery.refresh()
    assert {discovery.choose() for _ in range(3)} == {A, B, C}


async def test_a_failed_leader_is_not_asked_until_a_redirect_names_it() -> None:
    discovery = Discovery([A], Views(a=cluster(B, A, B)))
    await discovery.refresh()
    discovery.record_failure(B)
    await discovery.refresh()
    assert discovery.leader is None
    await discovery.follow_redirect(f"{B}/v1/queues/jobs/messages?x=1")
    assert discovery.choose() == B


async def test_an_outdated_answer_does_not_hide_a_newer_one() -> None:
    discovery = Discovery([A, C], Views(a=cluster(B, A, B, C), c=cluster(C, A, B, C)))
    await discovery.follow_redirect(B)
    discovery.record_failure(B)
    await discovery.refresh()
    assert discovery.choose() == C


async def test_a_node_whose_url_is_not_known_yet_is_left_out() -> None:
    view = cluster(B, A, B)
    view.nodes.append(ClusterNode(id="n4", api_url=""))
    discovery = Discovery([A], Views(a=view))
    await discovery.refresh()
    assert (discovery.leader, discovery.nodes()) == (B, [A, B])


async def test_the_failure_of_another_node_leaves_the_leader() -> None:
    discovery = Discovery([A], Views())
    await discovery.follow_redirect(B)
    discovery.record_failure(A)
    assert discovery.choose() == B


async def test_the_client_finds_the_cluster_after_every_node_was_replaced() -> None:
    views = Views(a=cluster(A, A, B))
    discovery = Discovery([A], views)
    await discovery.refresh()
    discovery.record_failure(A)
    views.views = {B: cluster(C, B, C)}  # the seed is gone
    await discovery.refresh()
    discovery.record_failure(C)
    d = "http://d:1"
    views.views = {C: cluster(d, C, d)}
    await discovery.refresh()
    assert discovery.choose() == d
    assert set(discovery.nodes()) == {A, C, d}


async def test_requests_for_any_node_go_to_each_in_turn() -> None:
    discovery = Discovery([A], Views(a=cluster(B, A, B, C)))
    assert sorted([await discovery.next_node() for _ in range(6)]) == [A, A, B, B, C, C]


async def test_requests_for_any_node_avoid_a_failed_one() -> None:
    discovery = Discovery([A], Views(a=cluster(B, A, B, C)))
    await discovery.next_node()
    discovery.record_failure(C)
    assert {await discovery.next_node() for _ in range(6)} == {A, B}
    for url in (A, B):
        discovery.record_failure(url)
    assert {await discovery.next_node() for _ in range(6)} == {A, B, C}


async def test_a_client_with_one_seed_learns_the_other_nodes() -> None:
    views = Views(a=cluster(B, A, B, C))
    discovery = Discovery([A], views)
    await discovery.follow_redirect(B)
    assert discovery.is_update_due
    views.views = {B: cluster(B, A, B, C)}  # the seed is gone
    await discovery.update_members()
    assert not discovery.is_update_due
    discovery.record_failure(B)
    views.views = {C: cluster(C, B, C)}
    await discovery.refresh()
    assert discovery.choose() == C


async def test_a_leader_that_must_not_be_asked_is_looked_up_once() -> None:
    """For example behind a proxy for TLS, where nodes name each other with http URLs."""
    views = Views()
    views.views = {"https://proxy": cluster(A, A)}
    discovery = Discovery(["https://proxy"], views, has_token=True)
    for _ in range(5):
        if discovery.is_update_due:
            await discovery.update_members()
        discovery.record_response(discovery.choose(), A, leads=True)
    assert views.asked == ["https://proxy"]


async def test_many_requests_are_spread_evenly_over_five_nodes_without_the_leader() -> None:
    urls = [f"http://{name}:1" for name in "abcde"]
    discovery = Discovery([A], Views(a=cluster(B, *urls)))
    await discovery.refresh()
    assert Counter(discovery.choose(spread=True) for _ in range(8)) == dict.fromkeys({*urls} - {B}, 2)
    assert discovery.choose() == B


async def test_a_node_that_has_just_started_does_not_make_the_client_forget_the_others() -> None:
    views = Views(a=cluster(B, A, B, C))
    discovery = Discovery([A], views)
    await discovery.refresh()
    views.views = {A: cluster(None, A)}
    await discovery.refresh()

    discovery.record_failure(B)
    views.views = {C: cluster(C, B, C)}
    await discovery.refresh()
    assert discovery.choose() == C


@pytest.mark.sweep
@given(st.lists(st.tuples(st.booleans(), st.sets(st.integers(0, 500), min_size=1, max_size=9)), max_size=40))
def test_only_a_response_that_names_a_leader_removes_nodes(responses) -> None:
    discovery = Discovery([A], Views())
    for has_leader, numbers in responses:
        urls = [f"http://n{number}:1" for number in sorted(numbers)]
        before = set(discovery.nodes())
        discovery.update_leader(cluster(urls[0] if has_leader else None, *urls))
        if has_leader:
            assert set(discovery.nodes()) == {A, *urls}
        else:
            assert before <= set(discovery.nodes()) <= before | set(urls)


def test_responses_without_a_leader_add_only_a_bounded_number_of_nodes() -> None:
    discovery = Discovery([A], Views())
    discovery.update_leader(cluster(B, A, B, C))
    for number in range(1000):
        discovery.update_leader(cluster(None, f"http://n{number}:1"))
    assert discovery.nodes()[:4] == [A, B, C, "http://n0:1"]
    assert len(discovery.nodes()) < 100
