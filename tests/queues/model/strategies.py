"""Strategies of Hypothesis: settings, messages, and the commands that change them."""

from functools import partial
from itertools import cycle
from typing import Any

from hypothesis import strategies as st

from raftq.queues import message_format
from raftq.queues.commands import (
    Ack,
    AckWithResults,
    Backoff,
    EnqueuePart,
    ExtendAndReport,
    Nack,
    NackToTail,
    NackWithReason,
    QueueSettings,
    Reject,
    Release,
    ReleaseLater,
    RequestKey,
    Slots,
)

QUEUES = st.sampled_from(["default/a"] * 8 + ["default/b", "other/a"] + ["default/p"] * 3)
BODY_BYTES = st.sampled_from([0, 1, 1, 7, 20, 300, 3_000, 5_000, 30_000])
DURATIONS = st.sampled_from([1, 500, 1_000, 3_000])
IDS = st.sampled_from(["x", "y", "zé", "w"])
SETTINGS = st.builds(
    QueueSettings,
    lease_ms=DURATIONS,
    delay_ms=st.sampled_from([0, 0, 0, 700]),
    dedup_window_ms=st.sampled_from([0, 900, 300_000]),
    paused=st.sampled_from([False, False, False, True]),
    retention_ms=st.sampled_from([None, None, 1, 900, 5_000]),
    dead_letter_queue=st.sampled_from([None, "default/b", "default/b", "default/dead", "default/a"]),
    max_failures=st.sampled_from([None, None, 1, 2]),
    backoff=st.sampled_from([None, None, Backoff(400, 2_000, 1_000), Backoff(1, 1_500, 9_000)]),
    max_messages=st.sampled_from([None, None, None, 30]),
    max_bytes=st.sampled_from([None, None, None, 20_000]),
    max_leased_per_group=st.sampled_from([None, None, 1, 2, 5, 0]),
)
REQUESTS = st.one_of(st.none(), st.none(), st.builds(RequestKey, IDS, st.sampled_from([1, 1_000, 60_000])))

#: Attributes of the messages of a part, in turn.
ATTRIBUTES = st.sampled_from([[b""], [b'{"n":1}'], [b"", b'{"n":1}', b'{"n":2.5,"c":"red","raftq_id":"0"}']]).map(cycle)
#: Group keys of the messages of a part, in turn.
GROUPS = st.sampled_from([[b""], [b"a"], [b"a", b"", b"b"], [b"b", b"b", b"a"]]).map(cycle)
FILTERS = st.sampled_from(
    [
        *(b"{}", b"{}", b'{"n":[{"numeric":[">",1]}]}', b'{"c":[{"exists":false}]}', b'{"c":["red"]}'),
        *(b'{"c":[{"suffix":"d"}]}', b'{"c":[{"anything_but":{"prefix":"r"}}]}'),
    ]
)
TOPICS = st.sampled_from(["default/t"] * 6 + ["default/u", "other/t"])


@st.composite
def parts(draw: st.DrawFn) -> list[EnqueuePart]:
    """Return one to three parts. Half of the single parts have only a blob."""
    counts = draw(st.lists(st.sampled_from([1, 1, 2, 3, 9]), min_size=1, max_size=3))
    positions = draw(st.permutations(range(sum(counts))))
    found = []
    for count in counts:
        size = draw(BODY_BYTES)
        attributes = draw(ATTRIBUTES)
        groups = draw(GROUPS)
        bodies = [b'{"n":%d}' % at if size == 7 else bytes([at]) * size for at in range(count)]
        messages = [
            message_format.pack_message(body, attributes=next(attributes), group=next(groups)) for body in bodies
        ]
        blob = message_format.pack(message_format.with_sender(messages, "shop") if draw(st.booleans()) else messages)
        if count % 2:
            blob = message_format.compress_blob(blob)
        ids = draw(st.one_of(st.none(), st.lists(st.one_of(st.none(), IDS), min_size=count, max_size=count)))
        keyed = st.lists(st.one_of(st.none(), IDS), min_size=count, max_size=count)
        replace_keys = draw(st.one_of(st.none(), st.none(), keyed))
        mine, positions = positions[:count], positions[count:]
        delay_ms = draw(st.sampled_from([0, 0, 0, None, 600, 2_000]))
        priority = draw(st.sampled_from([0, 0, 0, 4, 9]))
        found.append(
            EnqueuePart(priority, delay_ms, blob, sorted(mine) if len(counts) > 1 else None, ids, replace_keys)
        )
    return found


def small(body: bytes, count: int = 1, group: bytes = b"") -> list[EnqueuePart]:
    return [EnqueuePart(0, 0, message_format.pack([message_format.pack_message(body, group=group)] * count))]


def results_of(leases: list[Slots], nothing_below: int = 0) -> list[list[bytes]]:
    """Return a result for each slot that tells it from the others. The first slots have none."""
    return [[b"%d" % slot if slot >= nothing_below else b"" for slot in named.slots] for named in leases]


def large_results_of(leases: list[Slots]) -> list[list[bytes]]:
    return [[b'"%d%s"' % (slot, b"r" * 1_500) for slot in named.slots] for named in leases]


def acked_with_results(queue: str, number: int, leases: list[Slots], results: Any = results_of) -> AckWithResults:
    return AckWithResults(queue, number, leases, results=results(leases))


RESULTS = st.sampled_from([None, results_of, partial(results_of, nothing_below=2), large_results_of])
KEPT_MS = st.sampled_from([None, 1_000, 5_000, 5_000, 600_000, 999])


#: Ways to end the lease of a message.
RETURNS: list[Any] = [Ack, Nack, partial(NackToTail, delay_ms=0), Release, partial(ReleaseLater, delay_ms=500)]

#: Ways to change a message, see `messages_live`.
LIFE: dict[str, Any] = {
    "lease": None,
    "redrive": None,
    "cancel": None,
    "stop": None,
    "delete": None,
    "ack": acked_with_results,
    "ack largely": partial(acked_with_results, results=large_results_of),
    "reject": partial(Reject, reason="bad"),
    "nack": partial(NackWithReason, reason="no"),
    "release": Release,
    "report": partial(ExtendAndReport, progress=b"7"),
}
#: Steps in the lives of messages, each with the position of one message. Many die, come again and are acked.
LIVES = st.lists(
    st.one_of(
        st.sampled_from([[name] for name in LIFE]),
        st.sampled_from([["reject", "redrive", "ack"], ["nack", "redrive", "ack"], ["reject", "redrive", "nack"]]),
        st.sampled_from([["lease", "stop", "nack"], ["nack", "lease", "stop", "release"], ["ack largely"]]),
    ).flatmap(lambda names: st.tuples(*[st.tuples(st.just(name), st.integers(0, 3)) for name in names])),
    min_size=1,
    max_size=5,
).map(lambda rounds: [step for steps in rounds for step in steps])
