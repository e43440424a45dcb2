import msgspec

from raftq.replication.network.wire import Recovery
from tests.storage.formats import real_node, views
from tests.storage.formats.real_node import Request

RECOVERY = Recovery(
    cluster_id="new",
    old_cluster_id="old",
    node="dr1",
    at_ms=9000,
    point_ms=5000,
    last_entry_ms=4000,
    stops_old_site=True,
)

#: Run raftq with its clock set to the moment in the first argument.
AT = """
import runpy, sys, time
now, ahead = time.time, float(sys.argv.pop(1)) - time.time()
time.time = lambda: now() + ahead
time.time_ns = lambda: int(time.time() * 1e9)
runpy.run_module("raftq.cli", run_name="__main__")
"""


def check(port: int, requests: list[Request]) -> None:
    """Check the answers. Newer versions may add fields."""
    for known in requests:
        status, answer = real_node.ask(port, known)
        assert status == known.status, (known, answer)
        assert views.as_known(msgspec.to_builtins(answer), known.answer) == known.answer, known
