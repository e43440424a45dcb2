import pytest
from fastapi.encoders import jsonable_encoder

from raftq.client.models import Enqueued, EnqueuedMessage, Redrive


def test_a_fastapi_route_can_return_an_answer_of_the_client() -> None:
    enqueued = Enqueued(messages=[EnqueuedMessage(id="1-0-1")], index=7)
    assert jsonable_encoder(enqueued) == {"messages": [{"id": "1-0-1", "duplicate": False}], "index": 7}
    assert jsonable_encoder(Redrive(state="running"))["state"] == "running"


def test_an_answer_cannot_be_iterated() -> None:
    with pytest.raises(TypeError):
        list(Enqueued(messages=[], index=7))  # type: ignore[call-overload]
