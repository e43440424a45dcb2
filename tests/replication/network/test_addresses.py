"""A DNS lookup that hangs delays only the connections to its own host."""

import asyncio
import socket
import threading
from collections.abc import Iterator

import pytest

from raftq.replication.network import addresses


class Resolver:
    """Finds every name except `unknown`. Names that begin with `down` hang until `responds` is set."""

    def __init__(self) -> None:
        self.responds = threading.Event()
        self.names: list[str] = []

    def getaddrinfo(self, host: str, *_: object, **__: object) -> list[tuple[object, ...]]:
        self.names.append(host)
        if host == "unknown":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        if host.startswith("down"):
            self.responds.wait()
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", 0))]


@pytest.fixture
def resolver(monkeypatch: pytest.MonkeyPatch) -> Iterator[Resolver]:
    resolver = Resolver()
    monkeypatch.setattr(socket, "getaddrinfo", resolver.getaddrinfo)
    yield resolver
    resolver.responds.set()


async def test_a_name_is_resolved_while_the_lookups_of_other_names_hang(resolver: Resolver) -> None:
    # More than the threads of any event loop's pool.
    hanging = [asyncio.create_task(addresses.resolve(f"down{number}")) for number in range(40)]
    await asyncio.sleep(0)
    assert await addresses.resolve("n2") == ["127.0.0.1"]
    assert not any(task.done() for task in hanging)
    resolver.responds.set()
    await asyncio.gather(*hanging)


async def test_a_new_attempt_joins_the_lookup_of_an_attempt_that_gave_up(resolver: Resolver) -> None:
    first = asyncio.create_task(addresses.resolve("down"))
    await asyncio.sleep(0)
    first.cancel()
    await asyncio.wait([first])
    second = asyncio.create_task(addresses.resolve("down"))
    await asyncio.sleep(0)
    resolver.responds.set()
    assert await second == ["127.0.0.1"]
    assert resolver.names == ["down"]


async def test_neither_results_nor_failures_are_cached(resolver: Resolver) -> None:
    for _ in range(2):
        await addresses.resolve("n2")
        with pytest.raises(socket.gaierror):
            await addresses.resolve("unknown")
    assert resolver.names == ["n2", "unknown"] * 2


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
async def test_an_ip_address_needs_no_lookup(resolver: Resolver, host: str) -> None:
    assert await addresses.resolve(host) == [host]
    assert resolver.names == []
