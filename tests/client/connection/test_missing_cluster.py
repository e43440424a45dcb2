"""The advice of a client that finds no node."""

import socket

import pytest

from raftq import AsyncClient, Patience, Unavailable
from raftq.client.connection import request_retries


@pytest.mark.parametrize("is_default", [False, True])
async def test_only_a_client_of_the_default_address_names_raftq_up(monkeypatch, is_default):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{closed.getsockname()[1]}"
        if is_default:
            monkeypatch.setattr(request_retries, "DEFAULT_URL", url)

        async with AsyncClient(url, patience=Patience(timeout_seconds=0)) as client:
            with pytest.raises(Unavailable) as caught:
                await client.queue("jobs").enqueue(1)

    assert ("`raftq up`" in str(caught.value)) is is_default
