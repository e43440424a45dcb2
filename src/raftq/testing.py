"""Public names for the tests of programs that use raftq."""

from __future__ import annotations

from raftq.client.testing.recorded_call import RecordedCall
from raftq.client.testing.recorded_message import RecordedMessage
from raftq.client.testing.recorder import Recorder
from raftq.client.testing.server import Server

__all__ = ["RecordedCall", "RecordedMessage", "Recorder", "Server"]
