import pytest

from raftq.queues import compressed_body
from tests.support.bodies import incompressible

pytestmark = pytest.mark.sweep


@pytest.mark.parametrize("size", [2001, 1_000_000])
def test_an_incompressible_body_is_stored_as_it_is(size):
    body = incompressible(size).encode()
    assert len(body) == size
    assert compressed_body.compress(memoryview(body)) is None
