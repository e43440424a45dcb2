from hypothesis import given
from hypothesis import strategies as st

from raftq.queues import message_format
from raftq.queues.blocks import Block, encode_block


@given(st.lists(st.sampled_from([0, 1, 255, 256, 70_000]), min_size=1, max_size=6), st.data())
def test_a_part_of_a_block_equals_a_block_of_these_messages(sizes, data):
    messages = [bytes([number]) * size for number, size in enumerate(sizes)]
    start = data.draw(st.integers(0, len(sizes) - 1))
    count = data.draw(st.integers(1, len(sizes) - start))
    part = Block(encode_block(7, message_format.pack(messages))).part(start, count)
    assert part == encode_block(7, message_format.pack(messages[start : start + count]))
