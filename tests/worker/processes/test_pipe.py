"""The pipe between a worker and a handler process."""

import multiprocessing
import os

import pytest

from raftq.worker.processes.pipe import Pipe, encode


def connected() -> tuple[Pipe, Pipe]:
    near, far = map(Pipe, multiprocessing.Pipe())
    for end in (near, far):
        os.set_blocking(end.fd, False)
    return near, far


def test_a_message_that_arrives_byte_by_byte_is_received_only_when_it_is_whole() -> None:
    near, far = connected()
    for byte in encode("job"):
        assert not far.wait(0.0)
        near.write_all(bytes([byte]))
    assert far.receive() == "job"
    assert not far.has_data


def test_a_message_larger_than_the_pipe_is_sent_in_parts() -> None:
    (near, far), message = connected(), bytes(range(256)) * 8192
    rest = near.write_some(encode(message))
    assert 0 < len(rest) < len(message)
    assert near.write_some(rest) == rest  # the pipe is full
    while rest:
        assert not far.wait(0.0)
        rest = near.write_some(rest)
    assert far.receive() == message


def test_only_the_next_message_is_skipped() -> None:
    near, far = connected()
    for message in ("record", None, "later"):
        near.send(message)
    far.read_some()
    assert not far.skip(encode(None))
    assert far.receive() == "record"
    assert far.skip(encode(None))
    assert far.receive() == "later"


def test_half_a_message_before_the_end_is_an_error() -> None:
    near, far = connected()
    near.write_all(encode("job")[:-1])
    del near
    with pytest.raises(EOFError):
        far.receive()
