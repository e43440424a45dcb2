"""Compression changes the stored bytes of a message, and nothing else."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq.queues import compressed_body, message_format
from raftq.queues.blocks import Block, encode_block, outline_of
from raftq.queues.commands import DefineQueue, Enqueue, EnqueuePart, Expire, Redrive
from raftq.queues.compressed_body import DamagedBody
from raftq.queues.message_format import BINARY, Extension, compress, expand, pack, pack_message, unpack, unpack_message
from raftq.queues.records import QueueSettings
from raftq.queues.views.handler_names import handler_of
from tests.queues.conftest import QUEUE

TEXT = b'"%b"' % (b"all work and no play " * 100)
NOISE = random.Random(1).randbytes(2_000)
MESSAGES = st.builds(
    pack_message,
    st.sampled_from([b"", b"1", TEXT, TEXT * 20, NOISE]),
    kind=st.sampled_from([message_format.JSON, BINARY]),
    group=st.sampled_from([b"", b"ada"]),
    attributes=st.sampled_from([b"", b'{"a":1}']),
    extension=st.sampled_from([Extension(), Extension(wait_for="paid")]),
)


@pytest.mark.sweep
@given(st.lists(MESSAGES, min_size=1, max_size=5), st.data())
def test_a_compressed_block_has_the_sizes_and_the_content_of_the_plain_one(messages, data):
    blob = message_format.compress_blob(pack(messages))
    assert message_format.count_valid(blob) == len(messages)
    assert message_format.plain_blob_size(blob) == len(pack(messages))
    singles = [pack([message]) for message in unpack(blob)]
    assert blob == pack(unpack(blob)) == message_format.join(singles) == message_format.join_singles(singles)
    plain = Block(encode_block(7, pack(messages)))
    block = Block(encode_block(7, blob))
    start = data.draw(st.integers(0, len(messages) - 1))
    count = data.draw(st.integers(1, len(messages) - start))
    assert list(map(expand, block.messages(start, count))) == plain.messages(start, count)
    assert list(block.sizes(start, count)) == list(plain.sizes(start, count))
    assert block.size(start, count) == Block(block.part(start, count)).bytes == plain.size(start, count)
    assert block.count_fitting(start, count, 3_000) == plain.count_fitting(start, count, 3_000)
    assert block.groups() == plain.groups()
    assert outline_of(block.value) == outline_of(plain.value)
    swept = message_format.without_removed(blob, 1 << start)
    assert Block(encode_block(7, swept)).bytes == plain.bytes - len(messages[start])


@pytest.mark.parametrize(
    "change",
    [
        lambda data: message_format.for_move(data, None, 1, "why", "where"),
        lambda data: message_format.with_signal(data, b"true"),
        lambda data: message_format.with_sender([data], "shop")[0],
        lambda data: message_format.with_attributes(data, b'{"a":1}'),
        lambda data: message_format.with_content(pack_message(b"1"), data),
        lambda data: message_format.with_content(data, pack_message(b"1")),
        lambda data: unpack(message_format.with_more_attributes(pack([data]), b'"a":1'))[0],
        lambda data: unpack(message_format.with_json_body(pack([data]), b"1"))[0],
        message_format.without_body,
    ],
)
def test_a_changed_message_keeps_its_body_compressed(change):
    plain = pack_message(TEXT, extension=Extension(wait_for="paid"))
    changed = change(compress(plain))
    assert len(changed) < len(TEXT) / 10
    assert expand(changed) == change(plain)
    assert message_format.plain_size(changed) == len(change(plain))


@pytest.mark.parametrize(
    "body",
    [TEXT[:1_023], NOISE, NOISE + bytes(400), random.Random(1).randbytes(200_000)],
    ids=["small", "random", "mostly random", "sampled"],
)
def test_a_body_that_gains_little_stays_plain(body):
    assert compress(pack_message(body)) == pack_message(body)


def test_a_body_that_looks_compressed_is_returned_as_it_was_sent():
    stored = compress(pack_message(TEXT))
    for body in stored, unpack_message(stored).stored_body, pack([stored]):
        blob = message_format.compress_blob(pack([pack_message(body, kind=BINARY)]))
        assert unpack_message(unpack(blob)[0]).body == body
        assert message_format.plain_blob_size(blob) == len(blob)


def test_a_body_that_does_not_expand_to_its_stated_size_is_damage():
    stored = compressed_body.compress(memoryview(TEXT))
    wrong_sizes = [(len(TEXT) ^ 1 << bit).to_bytes(4, "little") + stored[4:] for bit in range(32)]
    truncated = [stored[:size] for size in range(len(stored))]
    for damaged in [*wrong_sizes, *truncated, stored + b"\0"]:
        with pytest.raises(DamagedBody):
            compressed_body.expand(damaged)


def test_monitoring_names_no_handler_for_a_damaged_body():
    task = compress(pack_message(b'{"task":"shop.ship","args":%b}' % TEXT))
    assert handler_of(unpack_message(task)) == "shop.ship"
    assert handler_of(unpack_message(task[:-3])) is None


def test_an_expired_backlog_is_dead_lettered_and_redriven_without_lz4(driver, monkeypatch):
    bodies = [TEXT, TEXT, b"1", TEXT * 400] * 3
    driver.do(DefineQueue(QUEUE, QueueSettings(retention_ms=60_000, dead_letter_queue="default/dead")))
    driver.together(*[Enqueue(QUEUE, [EnqueuePart(0, 0, pack([compress(pack_message(body))]))]) for body in bodies])
    assert driver.info().bytes == sum(len(pack_message(body)) for body in bodies)
    with monkeypatch.context() as patched:
        patched.delattr(compressed_body, "library")
        driver.wall_ms += 61_000
        while driver.do(Expire()).more:
            pass
        assert driver.info("default/dead").ready == len(bodies)
        driver.do(Redrive("default/dead", QUEUE))
        for _ in bodies:
            driver.wall_ms += 1_000
            driver.lease_ms += 1_000
            driver.do(Expire())
    assert sum(map(len, driver.txn.values.values())) < driver.info().bytes / 50
    assert driver.bodies(driver.lease()) == bodies


@pytest.mark.parametrize("state", ["ready", "delayed", "leased", "any"])
def test_a_page_is_limited_by_its_plain_size(driver, state):
    delay_ms = 60_000 if state == "delayed" else 0
    driver.do(Enqueue(QUEUE, [EnqueuePart(0, delay_ms, pack([compress(pack_message(TEXT))] * 5))]))
    if state == "leased":
        driver.lease()
    page, _ = driver.machine.view().peek(QUEUE, state, 5, None, 2 * len(TEXT))
    assert len(page) == 2
