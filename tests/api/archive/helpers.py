from pathlib import Path
from typing import Any

from tests.api.archive.conftest import Cluster


async def finish(cluster: Cluster, path: str, **body: Any) -> Any:
    for _ in range(50):
        reply = await cluster.client("POST", path, body)
        assert reply.status == 200, reply
        if reply.json["done"]:
            return reply.json
    raise AssertionError(reply.json)


def flip(path: Path, offset: int) -> None:
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)
