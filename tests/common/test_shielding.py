"""A shielded task outlives its cancelled caller, and its exception is not logged."""

import asyncio

import pytest

from raftq.common.shielding import shield


async def test_an_exception_goes_to_the_remaining_caller_and_is_not_logged(caplog):
    shared = asyncio.get_running_loop().create_future()
    leaving, staying = (asyncio.create_task(shield(shared)) for _ in range(2))
    await asyncio.sleep(0)
    leaving.cancel()
    await asyncio.wait([leaving])
    shared.set_exception(OSError("refused"))
    with pytest.raises(OSError, match="refused"):
        await staying
    assert leaving.cancelled()
    assert caplog.records == []
