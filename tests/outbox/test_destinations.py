"""A relay sends only the tasks that are meant for its cluster and namespace."""

import msgspec
import pytest

from raftq.outbox.task_rows import Destination


@pytest.mark.parametrize(
    ("backend", "relay", "is_served"),
    [
        ({}, {"urls": "http://a", "token": "one"}, True),
        ({"urls": "http://a"}, {"urls": "http://b"}, False),
        ({"urls": "http://a"}, {}, False),
        ({"urls": "http://a,http://b/"}, {"urls": ["http://b", "http://c"]}, True),
        ({}, {"namespace": "default"}, True),
        ({"namespace": "default"}, {}, True),
        ({"namespace": "shop"}, {}, False),
        ({}, {"namespace": "shop"}, False),
        ({"token": "one"}, {"token": "one"}, True),
        ({"token": "one"}, {"token": "two"}, False),
        ({"token": "one"}, {}, False),
        ({"token": "one", "namespace": "shop"}, {"token": "two", "namespace": "shop"}, True),
    ],
)
def test_a_relay_serves_only_its_own_destination(backend, relay, is_served):
    assert Destination.from_access(backend).is_served_by(Destination.from_access(relay)) is is_served


def test_a_relay_recognizes_its_token_in_a_row_that_was_stored_earlier():
    stored = msgspec.json.decode(b'{"token_hash":"7692c3ad"}', type=Destination)
    assert stored.is_served_by(Destination.from_access({"token": "one"}))
