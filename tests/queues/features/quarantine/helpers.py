from typing import Any

from raftq.queues import commands as c
from raftq.replication.commands import Void
from tests.queues.conftest import QUEUE, Driver

OWNER, OTHER, TOPIC, SCHEDULE = f"queue {QUEUE}", "default/other", "default/news", "default/often"


def quarantine(driver: Driver, owner: str | None = OWNER) -> Any:
    return driver.do(Void(driver.index, owner, "KeyError", "leases.py:7", "0.5.0"))


def wait(driver: Driver, ms: int) -> None:
    driver.lease_ms += ms
    driver.wall_ms += ms
    while driver.do(c.Expire()).more:
        pass
