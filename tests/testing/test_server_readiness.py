"""`Server` is entered only when its node is ready."""

from http.client import HTTPConnection

import pytest

from raftq.testing import Server

pytestmark = pytest.mark.slow


def test_a_server_is_entered_only_after_readyz_has_succeeded(monkeypatch) -> None:
    statuses, getresponse = [], HTTPConnection.getresponse

    def not_ready_at_first(connection):
        response = getresponse(connection)
        response.status = response.status if statuses else 503
        statuses.append(response.status)
        return response

    monkeypatch.setattr(HTTPConnection, "getresponse", not_ready_at_first)
    with Server():
        assert (statuses[0], statuses[-1]) == (503, 200)
